# Prometheus for a cluster on the machines a, b and c (docs/operate/monitoring.md). Alerts and dashboards need the label
# `cluster`, a job name that begins with `rangedb`, and every process once: one in two jobs counts twice in every sum.
# For a cluster without certificates, delete the lines `scheme` and `tls_config`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: rangedb
    scheme: https
    tls_config: { ca_file: ca.crt }
    static_configs:
      - labels: { cluster: main }
        targets: [
          "a:8080", "b:8080", "c:8080", # each `rangedb-cli server`, or each gateway
          # "a:8180", "b:8180", "c:8180", # with separate programs, also the storage nodes
          # "a:8280", "b:8280", "c:8280", # and the placement members
        ]
