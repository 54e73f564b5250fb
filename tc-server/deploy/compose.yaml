# A trial cluster: three coordinators and a proxy in front of PostgreSQL and MySQL. From this directory:
#   export POSTGRES_PASSWORD=secret MYSQL_ROOT_PASSWORD=secret
#   docker compose --profile monitoring up --build    # the profile adds Prometheus and Grafana
#   psql postgres://postgres:secret@127.0.0.1:15432/shop
#   mysql --comments -h127.0.0.1 -P13306 -uroot -psecret warehouse
#   docker compose exec tc1 atone top
# The console is at http://127.0.0.1:7091, and Grafana at http://127.0.0.1:3000.
# The coordinators have no TLS and no tokens, so all ports are published on loopback only. For production, see docs/security.md.
name: atone

x-coordinator: &coordinator
  build: { context: ../.., dockerfile: tc-server/deploy/Dockerfile }
  restart: unless-stopped

services:
  tc1:
    <<: *coordinator
    volumes: [./compose/tc1.toml:/etc/atone/tc.toml:ro, tc1:/var/lib/atone]
    ports: [127.0.0.1:7091:7091]
  tc2:
    <<: *coordinator
    volumes: [./compose/tc2.toml:/etc/atone/tc.toml:ro, tc2:/var/lib/atone]
  tc3:
    <<: *coordinator
    volumes: [./compose/tc3.toml:/etc/atone/tc.toml:ro, tc3:/var/lib/atone]

  mysql:
    image: mysql:8.4
    restart: unless-stopped
    environment:
      MYSQL_DATABASE: warehouse
      MYSQL_ROOT_PASSWORD: ${MYSQL_ROOT_PASSWORD:?choose a password}
    volumes: [mysql:/var/lib/mysql]
    healthcheck: { test: [CMD, mysqladmin, ping, --host=127.0.0.1], interval: 2s, retries: 60 }

  postgres:
    image: postgres:18
    restart: unless-stopped
    environment:
      POSTGRES_DB: shop
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?choose a password}
    volumes: [postgres:/var/lib/postgresql]
    healthcheck: { test: [CMD, pg_isready, --host=127.0.0.1], interval: 2s, retries: 60 }

  proxy:
    build: { context: ../.., dockerfile: proxy/deploy/Dockerfile }
    restart: unless-stopped
    stop_grace_period: 40s
    depends_on:
      tc1: { condition: service_started }
      tc2: { condition: service_started }
      tc3: { condition: service_started }
      mysql: { condition: service_healthy }
      postgres: { condition: service_healthy }
    environment:
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD}
      MYSQL_ROOT_PASSWORD: ${MYSQL_ROOT_PASSWORD}
    volumes: [./compose/proxy.toml:/etc/atone/proxy.toml:ro, proxy:/var/lib/atone]
    ports: [127.0.0.1:15432:15432, 127.0.0.1:13306:13306]

  prometheus:
    image: prom/prometheus:v3.5.0
    profiles: [monitoring]
    volumes: [./compose/prometheus.yml:/etc/prometheus/prometheus.yml:ro, ./alerts.yml:/etc/prometheus/alerts.yml:ro]
    ports: [127.0.0.1:9090:9090]

  grafana:
    image: grafana/grafana:12.1.0
    profiles: [monitoring]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/atone.json
    volumes:
      - ./compose/grafana-datasource.yml:/etc/grafana/provisioning/datasources/atone.yml:ro
      - ./compose/grafana-provider.yml:/etc/grafana/provisioning/dashboards/atone.yml:ro
      - ./grafana-dashboard.json:/etc/grafana/dashboards/atone.json:ro
    ports: [127.0.0.1:3000:3000]

volumes: { tc1: {}, tc2: {}, tc3: {}, mysql: {}, postgres: {}, proxy: {} }
