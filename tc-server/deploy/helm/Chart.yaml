apiVersion: v2
name: atone
description: Distributed transactions for MySQL, MariaDB and PostgreSQL. Runs Atone's coordinators and proxies.
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.25.0-0"
