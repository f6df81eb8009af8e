# Scrapes a Ray cluster. Put Ray's token into the file `auth_token` beside this one, and each node's address and
# --metrics-export-port into `targets.json`: [{"targets": ["192.0.2.10:8080"]}]. Ray's dashboard, if it runs, keeps such
# a list in Ray's temporary directory on the head, as `prom_metrics_service_discovery.json`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: ray
    authorization: {credentials_file: auth_token}
    file_sd_configs:
      - {files: [targets.json], refresh_interval: 5s}
