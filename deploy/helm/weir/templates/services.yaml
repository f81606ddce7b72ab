{{- $name := .Release.Name -}}
# The nodes that have a quorum.
apiVersion: v1
kind: Service
metadata:
  name: {{ quote $name }}
  labels: {app: {{ quote $name }}}
spec:
  {{- if .Values.preferClientZone }}
  trafficDistribution: PreferClose
  {{- end }}
  selector: {app: {{ quote $name }}}
  ports:
  - {name: clients, port: 8980}
---
# The addresses of all pods, for pulls from a node that serves alone. Clients try one after another.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-reads-headless
  labels: {app: {{ quote $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ quote $name }}}
  ports:
  - {name: clients, port: 8980}
---
# For existing clients. Prefer {{ $name }}-reads-headless: this cluster IP also routes to dead pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-reads
  labels: {app: {{ quote $name }}}
spec:
  publishNotReadyAddresses: true
  selector: {app: {{ quote $name }}}
  ports:
  - {name: clients, port: 8980}
---
# Peer discovery, including pods that are still starting.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels: {app: {{ quote $name }}}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ quote $name }}}
  ports:
  - {name: nodes, port: 8981}
{{- with .Values.external.loadBalancer }}
{{- if .enabled }}
---
# The nodes that have a quorum, for clients outside Kubernetes.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-external
  labels: {app: {{ quote $name }}}
  {{- with .annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: LoadBalancer
  externalTrafficPolicy: {{ .externalTrafficPolicy }}
  {{- with .className }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with .sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector: {app: {{ quote $name }}}
  ports:
  - {name: clients, port: {{ int $.Values.external.port }}, targetPort: 8980}
{{- end }}
{{- end }}
