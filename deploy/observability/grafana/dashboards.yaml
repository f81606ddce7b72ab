# For Grafana's provisioning/dashboards. `path` is the directory that contains weir.json.
apiVersion: 1
providers:
- name: weir
  type: file
  options: {path: /etc/grafana/weir}
