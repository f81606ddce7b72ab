# For provisioning/dashboards of Grafana: the folder that has weir.json.
apiVersion: 1
providers:
- name: weir
  type: file
  options: {path: /etc/grafana/weir}
