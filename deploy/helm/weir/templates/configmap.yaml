{{- $peers := list -}}
{{- range $ordinal := until (int .Values.nodesPerZone) -}}
  {{- range $.Values.zones -}}
    {{- $peers = append $peers (printf "%s-%s-%d.%s-nodes:8981" $.Release.Name .name $ordinal $.Release.Name) -}}
  {{- end -}}
{{- end -}}
# Settings of all nodes, as environment variables (docs/configuration.md).
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
data:
  WEIR_PEERS: {{ join "," $peers }}
  {{- include "weir.sharedVariables" . | nindent 2 }}
