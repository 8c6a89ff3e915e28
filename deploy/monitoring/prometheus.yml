# Prometheus for a cluster on the machines a, b and c (docs/monitoring.md). Alerts and dashboards need the three job
# names and the label `cluster`. For a cluster without certificates, delete the lines `scheme` and `tls_config`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: rangedb-placement
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      - targets: ["a:8280", "b:8280", "c:8280"]
        labels: { cluster: main }
  - job_name: rangedb-storage-node
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      - targets: ["a:8180", "b:8180", "c:8180"]
        labels: { cluster: main }
  - job_name: rangedb-gateway
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      - targets: ["a:8080", "b:8080", "c:8080"]
        labels: { cluster: main }
