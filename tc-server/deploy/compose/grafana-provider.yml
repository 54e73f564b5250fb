apiVersion: 1
providers:
  - { name: atone, type: file, options: { path: /etc/grafana/dashboards } }
