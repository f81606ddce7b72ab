# Prometheus for the nodes of deploy/docker/three-zones.yaml. For another cluster, replace
# scrape_configs with the output of `weir client-config prometheus`. Add your Alertmanager to be notified.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
- job_name: weir
  static_configs:
  - {targets: ["a:8982"], labels: {cluster: weir, zone: a}}
  - {targets: ["b:8982"], labels: {cluster: weir, zone: b}}
  - {targets: ["c:8982"], labels: {cluster: weir, zone: c}}
  # With the profile `five`:
  # - {targets: ["d:8982"], labels: {cluster: weir, zone: a}}
  # - {targets: ["e:8982"], labels: {cluster: weir, zone: b}}
