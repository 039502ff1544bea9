# Alarms for Prometheus. Change the numbers to what your messages can bear.
groups:
  - name: groupqueue
    rules:
      - alert: GroupQueueUnreachable
        expr: groupqueue_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Queue {{ $labels.queue }} cannot be read, or only in part
          description: Redis or one of its nodes is unavailable. groupqueue_shard_up shows which shards are affected.

      - alert: GroupQueueWithoutWorkers
        expr: groupqueue_workers == 0 and on(queue) sum by(queue) (groupqueue_tier_messages) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No worker serves queue {{ $labels.queue }}

      - alert: GroupQueueLate
        expr: max by(queue) (groupqueue_tier_longest_wait_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A group of queue {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}

      - alert: GroupQueueGrowing
        expr: groupqueue_drained_in_seconds > 3600 and on(queue) sum by(queue) (groupqueue_tier_messages) > 1000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} grows, or takes more than an hour to drain

      - alert: GroupsHalted
        expr: groupqueue_halted_groups > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups of queue {{ $labels.queue }} wait for an operator"
          description: Their next message was given up. The page Errors of the admin has the reasons.

      - alert: MessagesDeadLettered
        expr: increase(groupqueue_dead_total[15m]) > 0 or sum without(shard) (increase(groupqueue_shard_dead_total[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} has new dead letters

      - alert: GroupsWithoutHandler
        expr: groupqueue_unhandled_groups > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: No worker has a handler for what {{ $value }} groups of queue {{ $labels.queue }} wait for

      - alert: HandlerFailing
        expr: groupqueue_topic_failed_per_minute > groupqueue_topic_handled_per_minute
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Most attempts at {{ $labels.topic }} in queue {{ $labels.queue }} fail

      - alert: HandlerStuck
        expr: groupqueue_worker_longest_running_seconds > 900
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has been at one message of {{ $labels.topic }} for {{ $value | humanizeDuration }}"

      - alert: WorkerNotReady
        expr: groupqueue_worker_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Worker {{ $labels.instance }} does not claim messages

      - alert: OutboxDelayed
        expr: groupqueue_outbox_oldest_age_seconds > 120
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: An outbox row of queue {{ $labels.queue }} has been unsent for {{ $value | humanizeDuration }}
          description: Check that Redis is available, that a worker is running and that no group is full.

      - alert: OutboxRowsRejected
        expr: groupqueue_outbox_rejected_messages > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Queue {{ $labels.queue }} rejected {{ $value }} outbox rows
          description: Resend or delete them with group_queues relay --refused.

      - alert: OutboxUnreadable
        expr: groupqueue_outbox_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The outbox of queue {{ $labels.queue }} cannot be read
