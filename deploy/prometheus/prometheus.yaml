# An example configuration for Prometheus. See deploy/docs/guides/monitor.md.
global:
  scrape_interval: 15s # the rules need 30s or less
  evaluation_interval: 15s

rule_files:
  - alerts.yaml

# Give all nodes of a cluster the same label job. The rules expect it to begin with "posthouse".
scrape_configs:
  # The members' admin listeners also serve the metrics of each subscription, to a user with the role monitor.
  - job_name: posthouse
    scheme: https
    tls_config: {ca_file: ca.crt}
    authorization: {credentials_file: prometheus.token}
    static_configs:
      - targets: ["10.0.0.1:8672", "10.0.0.2:8672", "10.0.0.3:8672"] # each member's admin.listen

  # Delete this job if you have no edges, and no routers besides the members.
  - job_name: posthouse-routers
    static_configs:
      - targets: ["10.0.1.1:9672"] # each router's and edge's metrics.listen
        labels: {job: posthouse}
