# Prometheus and Grafana for three-zones.yaml:
#
#   docker compose --file three-zones.yaml --file monitoring.yaml up --detach
#
# Pass both files to every later `up` too. The first one may restart all nodes simultaneously.
#
# Grafana is at http://localhost:3000 and alerts are at http://localhost:9090/alerts. Neither
# requires a password, so both are reachable only from this machine.

# Opens the admin port to the container networks without publishing it. Prometheus needs an
# access rule for this port, which README.md shows.
x-scraped: &scraped
  environment: {WEIR_LISTEN__ADMIN: "0.0.0.0:8982"}

services:
  a: *scraped
  b: *scraped
  c: *scraped
  d: *scraped
  e: *scraped

  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    cap_drop: [ALL]
    ports: ["127.0.0.1:9090:9090"]
    networks: [backbone, monitoring]
    volumes:
      - ../observability/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../observability/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - metrics:/prometheus

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    cap_drop: [ALL]
    ports: ["127.0.0.1:3000:3000"]
    networks: [monitoring]
    environment:
      # Anonymous read-only access; logins are disabled.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/weir/weir.json
    volumes:
      - ../observability/grafana/datasources.yaml:/etc/grafana/provisioning/datasources/weir.yaml:ro
      - ../observability/grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/weir.yaml:ro
      - ../observability/grafana/weir.json:/etc/grafana/weir/weir.json:ro

networks:
  monitoring:

volumes:
  metrics:
