{{- $name := quote .Release.Name -}}
# Allows one eviction at a time, and none while a pod is fetching its blobs.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  # One less than the number of nodes. maxUnavailable would not count a StatefulSet that has no pod.
  minAvailable: {{ sub (mul (len .Values.zones) (int .Values.nodesPerZone)) 1 }}
  # Removes the field from the budget of an earlier version.
  maxUnavailable: null
  selector:
    matchLabels: {app: {{ $name }}}
---
# The client port is open to all, the peer port to nodes, and the admin port to Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
spec:
  podSelector:
    matchLabels: {app: {{ $name }}}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {port: 8980, protocol: TCP}
  - from:
    - podSelector:
        matchLabels: {app: {{ $name }}}
    ports:
    - {port: 8981, protocol: TCP}
  - from:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.monitoring.namespace }}}
    ports:
    - {port: 8982, protocol: TCP}
