{{/*
The store.capacity that follows from storage.size, or nothing if the chart should not set one. The
argument is a list of the root context and a zone.

By default a node takes 90% of its file system, which is the machine's whole disk with a provisioner
such as local-path. A claim that is larger than storage.size was expanded, so its file system is its
own and keeps that default. So do volumes below 1Gi, where only a share adapts the segment size.
*/}}
{{- define "weir.derivedCapacity" -}}
{{- $zone := last . -}}
{{- with $root := first . -}}
  {{- $bytes := include "weir.bytes" .Values.storage.size | int64 -}}
  {{- $isDerived := ge $bytes 1073741824 -}}
  {{- $variables := (lookup "v1" "ConfigMap" .Release.Namespace .Release.Name).data | default dict | keys -}}
  {{- range include "weir.podVariables" . | fromYamlArray }}{{ $variables = append $variables .name }}{{ end -}}
  {{- if has "WEIR_STORE__CAPACITY" $variables -}}
    {{- $isDerived = false -}}
  {{- end -}}
  {{- range $ordinal := until (ternary (int .Values.nodesPerZone) 0 $isDerived) -}}
    {{- $name := printf "data-%s-%s-%d" $root.Release.Name $zone.name $ordinal -}}
    {{- $claim := lookup "v1" "PersistentVolumeClaim" $root.Release.Namespace $name -}}
    {{- range list (dig "spec" "resources" "requests" "storage" "0" $claim) (dig "status" "capacity" "storage" "0" $claim) -}}
      {{- if gt (include "weir.bytes" . | int64) $bytes }}{{ $isDerived = false }}{{ end -}}
    {{- end -}}
  {{- end -}}
  {{- if $isDerived }}{{ div (mul $bytes 9) (mul 10 1048576) }}MiB{{ end -}}
{{- end -}}
{{- end -}}

{{/*
The given resources, with a memory request. A node plans with its limit, and under memory pressure
the kubelet first evicts pods that use more than they requested. A fixed request in values.yaml
would be invalid together with a lower limit.
*/}}
{{- define "weir.resources" -}}
{{- $memory := (.limits).memory | default "1Gi" -}}
{{- merge (deepCopy .) (dict "requests" (dict "memory" $memory)) | toYaml -}}
{{- end -}}
