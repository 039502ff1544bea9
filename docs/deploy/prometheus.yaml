# Example Prometheus configuration. Put alerts.yaml in the same directory.
#
#   promtool check config prometheus.yaml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  # Queue metrics, from one web instance. The token is GROUPQUEUE_MONITORING_TOKEN.
  - job_name: groupqueue
    scheme: https
    metrics_path: /queues/metrics
    authorization:
      credentials_file: /etc/prometheus/groupqueue-token
    static_configs:
      - targets: [mysite.example.com]

  # Worker metrics (requires --http 8080). On Kubernetes, use kubernetes_sd_configs.
  - job_name: groupqueue-workers
    static_configs:
      - targets: [worker-1.example.com:8080]
