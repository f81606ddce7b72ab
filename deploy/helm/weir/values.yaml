# Every value with its default. The manual is docs/operations/kubernetes.md.

# The image, from the same release as this chart. Use a fixed tag or a digest: an upgrade does not
# notice that a tag has moved.
image: weir
# For example [{name: registry}].
imagePullSecrets: []

# One StatefulSet per zone, so that each volume stays in its zone. `name` is part of the pod names
# and must not change. `kubernetesZone` is the machines' topology.kubernetes.io/zone label; without
# it, the pods run on any machine.
zones:
- {name: a, kubernetesZone: zone-a}
- {name: b, kubernetesZone: zone-b}
- {name: c, kubernetesZone: zone-c}
# The nodes of a zone run on different machines. A cluster needs at least three nodes in total.
nodesPerZone: 1

# The volume of each node.
storage:
  # A node stores up to 90% of this, unless `settings.store.capacity` is set.
  size: 500Gi
  # Empty selects the default class. It should have `volumeBindingMode: WaitForFirstConsumer`.
  className: ""

# An existing Secret whose key `secret` lets nodes join. Default: RELEASE-join.
joinSecret: ""

# With false, anyone may pull from a new cluster. Afterwards, only the access rules decide. With true,
# an upgrade from version 1.4 removes anonymous access from those rules.
private: true

# The address for clients outside Kubernetes.
external:
  # A DNS name or IPv4 address. Printed client configurations use it, and certificates cover it.
  hostname: ""
  port: 8980
  # The Service RELEASE-external, which passes TLS through.
  loadBalancer:
    enabled: false
    annotations: {}
    className: ""
    # Networks that may connect, such as [192.0.2.0/24]. Empty allows all.
    sourceRanges: []
    # `Local` keeps the client's address; `Cluster` replaces it with that of a machine.
    externalTrafficPolicy: Local

# Nodes issue themselves a certificate from the cluster CA. They use it for every name that the
# certificate configured here does not cover.
tls:
  # An existing Secret with tls.crt and tls.key. With `certManager`, the Secret that it writes
  # (default: RELEASE-tls).
  secretName: ""
  certManager:
    # Requests a certificate from this issuer, for example {name: letsencrypt, kind: ClusterIssuer}.
    issuerRef: {}
    # Also requests the names of the Services. Public CAs reject those.
    includeServiceNames: false
  # Further names in client URLs, for both certificates.
  extraNames: []
# The DNS suffix of Services.
clusterDomain: cluster.local

# Route connections to the Service RELEASE to a ready node in the client's zone, if there is one.
preferClientZone: true
# Proxies that report the client's address, for example ["10.1.0.0/16 proxy-protocol"].
trustedProxies: []

# The pods' termination grace period is the sum of these, plus 10 seconds.
shutdown:
  # How long a stopping node keeps serving, while Services and load balancers remove it.
  delaySeconds: 5
  # How long running calls then have to finish.
  graceSeconds: 15

serviceAccount:
  # With false, `name` is an existing account.
  create: true
  # Default: the release name.
  name: ""
  annotations: {}

monitoring:
  # The only namespace that the NetworkPolicy admits to the admin port.
  namespace: monitoring
  # These two need the Prometheus Operator. Enable the alerts in only one release per Prometheus.
  podMonitor: false
  alerts: false
  # The labels by which your Prometheus selects PodMonitors and PrometheusRules.
  labels: {}
  # The `cluster` label of the metrics. Default: the release name.
  cluster: ""

# Keys of weir.toml (docs/configuration.md), by section: {store: {capacity: 80%}}.
settings: {}

# A node plans with its memory limit, so `requests.memory` defaults to that limit.
resources:
  requests: {cpu: "1"}
  limits: {memory: 4Gi}

# These go into the pods unchanged.
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
