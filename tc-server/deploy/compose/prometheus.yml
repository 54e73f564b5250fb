global:
  scrape_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: atone
    static_configs:
      - targets: [tc1:7091, tc2:7091, tc3:7091, proxy:7092]
