{{/* The names by which clients inside Kubernetes reach the nodes, as a JSON list. */}}
{{- define "weir.serviceNames" -}}
{{- $names := list -}}
{{- range $suffix := list "" "-reads" "-reads-headless" -}}
  {{- $service := print $.Release.Name $suffix -}}
  {{- $qualified := printf "%s.%s.svc" $service $.Release.Namespace -}}
  {{- $names = concat $names (list $service $qualified (printf "%s.%s" $qualified $.Values.clusterDomain)) -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}

{{/* The other names in client URLs, as a JSON list. */}}
{{- define "weir.externalNames" -}}
{{- prepend .Values.tls.extraNames .Values.external.hostname | compact | uniq | toJson -}}
{{- end -}}

{{- define "weir.clientAddress" -}}
{{- if .Values.external.hostname -}}
{{ .Values.external.hostname }}:{{ int .Values.external.port }}
{{- else -}}
{{ .Release.Name }}:8980
{{- end -}}
{{- end -}}

{{/* Not empty if the nodes have a certificate besides their self-issued one. */}}
{{- define "weir.hasCertificate" -}}
{{- if or .Values.tls.secretName .Values.tls.certManager.issuerRef }}true{{ end -}}
{{- end -}}

{{- define "weir.tlsSecret" -}}
{{- .Values.tls.secretName | default (print .Release.Name "-tls") -}}
{{- end -}}

{{- define "weir.joinSecret" -}}
{{- .Values.joinSecret | default (print .Release.Name "-join") -}}
{{- end -}}

{{- define "weir.serviceAccount" -}}
{{- .Values.serviceAccount.name | default .Release.Name -}}
{{- end -}}

{{/*
With OrderedReady, a pod is created only after the previous one is ready, which needs a quorum. After
an outage, that quorum may need the later pods. Parallel is not used for one node per zone, because
the field is immutable and earlier manifests did not set it.
*/}}
{{- define "weir.podManagementPolicy" -}}
{{- ternary "Parallel" "OrderedReady" (gt (int .Values.nodesPerZone) 1) -}}
{{- end -}}

{{/* The ConfigMap, apart from the peers: only a node with an empty volume reads those. */}}
{{- define "weir.sharedVariables" -}}
WEIR_JOIN_SECRET: /run/secrets/weir/secret
# Lets nodes join later, including after they lose their volume.
WEIR_JOIN_USES: "1000"
WEIR_JOIN_VALID: 3650d
WEIR_ADVERTISE__CLIENT: {{ include "weir.clientAddress" . | quote }}
# For /metrics. The access rules apply to this port too.
WEIR_LISTEN__ADMIN: 0.0.0.0:8982
# The names in the self-issued certificates.
WEIR_TLS__NAMES: {{ concat (include "weir.serviceNames" . | fromJsonArray) (include "weir.externalNames" . | fromJsonArray) | join "," }}
{{- end -}}

{{/*
Variables that belong to the pod template. In the ConfigMap they would also reach an outdated pod
whose container restarts, which may have an older image or lack a mounted file.
*/}}
{{- define "weir.podVariables" -}}
- {name: WEIR_SHUTDOWN__DELAY_SECONDS, value: "{{ int .Values.shutdown.delaySeconds }}"}
- {name: WEIR_SHUTDOWN__GRACE_SECONDS, value: "{{ int .Values.shutdown.graceSeconds }}"}
- {name: {{ ternary "WEIR_PRIVATE" "WEIR_PUBLIC" .Values.private }}, value: "true"}
{{- with .Values.trustedProxies }}
- {name: WEIR_LISTEN__TRUSTED_PROXIES, value: {{ join "," . | quote }}}
{{- end }}
{{- if include "weir.hasCertificate" . }}
- {name: WEIR_TLS__CERTIFICATE, value: /run/secrets/tls/tls.crt}
- {name: WEIR_TLS__KEY, value: /run/secrets/tls/tls.key}
{{- end }}
{{- range $section, $keys := .Values.settings }}
{{- range $key, $value := $keys }}
{{- /* JSON prints large numbers without an exponent. Kubernetes expands $(NAME), and reads $$ as $. */}}
{{- $text := ternary $value (toRawJson $value) (kindIs "string" $value) | replace "$" "$$" }}
- {name: WEIR_{{ upper $section }}__{{ upper $key }}, value: {{ toRawJson $text }}}
{{- end }}
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end -}}
