# An example configuration for Prometheus. See deploy/docs/guides/monitor.md.
global:
  scrape_interval: 15s # the rules need 30s or less
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

scrape_configs:
  # One job per cluster, with its members, routers and edges. The rules expect the name to begin with "posthouse".
  - job_name: posthouse
    static_configs:
      - targets: ["10.0.0.1:9672", "10.0.0.2:9672", "10.0.0.3:9672"] # each node's metrics.listen
