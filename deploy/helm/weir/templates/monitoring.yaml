{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- merge (dict) .Values.monitoring.labels (dict "app" .Release.Name) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {app: {{ quote .Release.Name }}}
  podTargetLabels: [zone]
  podMetricsEndpoints:
  - port: admin
    # The labels that the alerts and the dashboard expect.
    relabelings:
    - {action: replace, targetLabel: job, replacement: weir}
    - {action: replace, targetLabel: cluster, replacement: {{ .Values.monitoring.cluster | default .Release.Name | quote }}}
{{- end }}
{{- if .Values.monitoring.alerts }}
{{- $rules := .Files.Get "alerts.yaml" | fromYaml }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- merge (dict) .Values.monitoring.labels (dict "app" .Release.Name) | toYaml | nindent 4 }}
spec:
  groups: {{- required "the chart's alerts.yaml must link to deploy/observability/alerts.yaml; copy the chart with `helm package`" $rules.groups | toYaml | nindent 2 }}
{{- end }}
