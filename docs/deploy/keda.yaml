# Scales the deployment in kubernetes.yaml, down to zero. Requires KEDA and prometheus.yaml.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: group-workers
spec:
  scaleTargetRef:
    name: group-workers
  minReplicaCount: 0
  maxReplicaCount: 10
  pollingInterval: 15
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus:9090
        query: sum(max by(queue) (groupqueue_due_work)) # Every web pod reports the same value.
        threshold: "20" # Ready work per replica
        ignoreNullValues: "false" # Don't scale to zero when scraping fails.
