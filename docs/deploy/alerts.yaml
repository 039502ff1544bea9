# Prometheus alert rules. To adjust them, set MAX_LATENESS or SILENCED_PROBLEMS in Django.
#
# A failed scrape removes the metrics that the alerts depend on. keep_firing_for (Prometheus 2.42 or
# later) stops them from resolving before the failure itself is reported.
groups:
  - name: groupqueue
    rules:
      - alert: GroupQueueScrapeFailing
        expr: up{job="groupqueue"} == 0 or on() absent(groupqueue_up)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The queue metrics cannot be scraped
          description: Until scraping works again, other queue alerts cannot fire, and firing ones resolve.

      - alert: WorkerScrapeFailing
        expr: up{job="groupqueue-workers"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: The metrics of worker {{ $labels.instance }} cannot be scraped

      - alert: GroupQueueError
        expr: groupqueue_problems{level="error"} > 0
        for: 2m
        keep_firing_for: 5m
        labels: {severity: critical}
        annotations:
          summary: Queue {{ $labels.queue }} has the error {{ $labels.id }}
          description: The admin and group_queues doctor show the details and what to do.

      # Notices need no action, so they have no rule.
      - alert: GroupQueueWarning
        expr: groupqueue_problems{level="warning"} > 0
        for: 2m
        keep_firing_for: 5m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} has the warning {{ $labels.id }}
          description: The admin and group_queues doctor show the details and what to do.

      - alert: WorkerNotReady
        expr: groupqueue_worker_ready == 0
        for: 5m
        keep_firing_for: 5m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.instance }} is not claiming messages
