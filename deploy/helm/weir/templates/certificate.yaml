{{- if .Values.tls.certManager.issuerRef -}}
{{- $names := include "weir.externalNames" . | fromJsonArray -}}
{{- if .Values.tls.certManager.includeServiceNames -}}
  {{- $names = concat $names (include "weir.serviceNames" . | fromJsonArray) -}}
{{- end -}}
{{- $addresses := list -}}
{{- range $names -}}
  {{- if regexMatch "^[0-9.]+$" . -}}
    {{- $addresses = append $addresses . -}}
    {{- $names = without $names . -}}
  {{- end -}}
{{- end -}}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ quote .Release.Name }}
spec:
  secretName: {{ include "weir.tlsSecret" . | quote }}
  issuerRef: {{- toYaml .Values.tls.certManager.issuerRef | nindent 4 }}
  {{- with $names }}
  dnsNames: {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- with $addresses }}
  ipAddresses: {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
