{{/* Rejects combinations of values that the schema cannot express. */}}
{{- define "weir.checkValues" -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,28}[a-z0-9])?$" .Release.Name) -}}
  {{- fail "the release name is part of DNS names: use up to 30 lower-case letters, digits or hyphens, starting with a letter" -}}
{{- end -}}
{{- $seen := dict -}}
{{- range .Values.zones -}}
  {{- if hasKey $seen .name }}{{ fail (printf "zones: the name %q is used twice" .name) }}{{ end -}}
  {{- $_ := set $seen .name true -}}
{{- end -}}
{{- if lt (mul (len .Values.zones) .Values.nodesPerZone) 3 -}}
  {{- fail "zones and nodesPerZone must give at least three nodes: with fewer, none is ever safe to stop" -}}
{{- end -}}
{{- if and .Values.external.loadBalancer.enabled (not .Values.external.hostname) -}}
  {{- fail "external.loadBalancer needs external.hostname, the name in the clients' URLs" -}}
{{- end -}}
{{- $certManager := .Values.tls.certManager -}}
{{- if and $certManager.issuerRef (not (or $certManager.includeServiceNames .Values.external.hostname .Values.tls.extraNames)) -}}
  {{- fail "tls.certManager has no name to request: set external.hostname, tls.extraNames or tls.certManager.includeServiceNames" -}}
{{- end -}}
{{- if and $certManager.includeServiceNames (not $certManager.issuerRef) -}}
  {{- fail "tls.certManager.includeServiceNames needs tls.certManager.issuerRef" -}}
{{- end -}}
{{- if not (or .Values.serviceAccount.create .Values.serviceAccount.name) -}}
  {{- fail "serviceAccount.name is required if serviceAccount.create is false" -}}
{{- end -}}
{{- if and .Values.serviceAccount.annotations (not .Values.serviceAccount.create) -}}
  {{- fail "serviceAccount.annotations needs serviceAccount.create" -}}
{{- end -}}
{{- if or (hasKey .Values.podLabels "app") (hasKey .Values.podLabels "zone") -}}
  {{- fail "podLabels: the chart's selectors use the labels app and zone" -}}
{{- end -}}
{{- $fixed := "the chart depends on its value" -}}
{{- $reserved := dict
  "node.name" $fixed "node.data" $fixed "node.zone" "use zones"
  "listen.client" $fixed "listen.peer" $fixed "listen.admin" $fixed "listen.trusted_proxies" "use trustedProxies"
  "advertise.client" "use external.hostname" "advertise.peer" $fixed
  "tls.names" "use tls.extraNames" "tls.certificate" "use tls.secretName" "tls.key" "use tls.secretName"
  "shutdown.delay_seconds" "use shutdown.delaySeconds" "shutdown.grace_seconds" "use shutdown.graceSeconds" -}}
{{- range $section, $keys := .Values.settings -}}
  {{- range $key, $_ := $keys -}}
    {{- with get $reserved (printf "%s.%s" $section $key) -}}
      {{- fail (printf "settings.%s.%s cannot be set: %s" $section $key .) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/*
Rejects changes of existing StatefulSets that would lose data, or that the API server would reject
after Helm has applied the other objects. Without a cluster, as in `helm template`, it finds nothing.
*/}}
{{- define "weir.checkInstalled" -}}
{{- $wanted := dict -}}
{{- range .Values.zones }}{{ $_ := set $wanted (printf "%s-%s" $.Release.Name .name) $.Values.nodesPerZone }}{{ end -}}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items -}}
  {{- if eq (dig "selector" "matchLabels" "app" "" .spec) $.Release.Name -}}
    {{- $name := .metadata.name -}}
    {{- if gt (int .spec.replicas) (int (get $wanted $name)) -}}
      {{- fail (printf "this would delete nodes of %s with their replicas: drain and remove them, then scale the StatefulSet down with kubectl (docs/operations/kubernetes.md)" $name) -}}
    {{- end -}}
    {{- if hasKey $wanted $name -}}
      {{- $claim := (first .spec.volumeClaimTemplates).spec -}}
      {{- $change := "" -}}
      {{- if ne .spec.podManagementPolicy (include "weir.podManagementPolicy" $) -}}
        {{- $change = "nodesPerZone changes between one and several" -}}
      {{- else if ne ($claim.storageClassName | default "") $.Values.storage.className -}}
        {{- $change = printf "storage.className differs from %q" ($claim.storageClassName | default "") -}}
      {{- else if ne (include "weir.bytes" $claim.resources.requests.storage) (include "weir.bytes" $.Values.storage.size) -}}
        {{- $change = printf "storage.size differs from %s" $claim.resources.requests.storage -}}
      {{- end -}}
      {{- with $change -}}
        {{- fail (printf "%s, which Kubernetes does not allow for the existing StatefulSet %s. If that is intended, run `kubectl delete statefulset --namespace %s --selector app=%s --cascade=orphan`, which keeps the pods and volumes, and try again" . $name $.Release.Namespace $.Release.Name) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* A quantity in bytes. The API server rewrites quantities, for example 1024Gi as 1Ti. */}}
{{- define "weir.bytes" -}}
{{- $unit := regexFind "[A-Za-z]*$" . -}}
{{- $bytes := trimSuffix $unit . | float64 -}}
{{- range until (get (dict "K" 1 "M" 2 "G" 3 "T" 4 "P" 5) (trunc 1 $unit | upper) | int) -}}
  {{- $bytes = mulf $bytes (ternary 1024 1000 (hasSuffix "i" $unit)) -}}
{{- end -}}
{{- printf "%.0f" $bytes -}}
{{- end -}}
