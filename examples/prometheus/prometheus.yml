# Prometheus configuration for one cluster. Use one job per cluster, with a name that starts with "txvbcast".
global:
  scrape_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: txvbcast
    scheme: https
    tls_config: {ca_file: ca.pem}
    authorization: {credentials_file: token}
    static_configs:
      - targets: ["192.0.2.1:8412", "192.0.2.2:8422", "192.0.2.3:8432"]
