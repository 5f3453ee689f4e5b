# A Prometheus configuration for MooseNG; see docs/metrics.md. Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The rules and the dashboard need this job name, and a label `cluster` on every target.
  - job_name: mooseng
    file_sd_configs:
      # `mooseng up` writes such a file into its data directory.
      - files: [prometheus-targets.json]
