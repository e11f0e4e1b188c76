# Example Prometheus configuration. The alerts depend on these job names. The `cluster` label distinguishes clusters.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: berth-server
    static_configs:
      - targets: ["127.0.0.1:7072"]
        labels: { cluster: berth }
  - job_name: berth-agent
    static_configs:
      - targets: ["127.0.0.1:7073"]
        labels: { cluster: berth }
