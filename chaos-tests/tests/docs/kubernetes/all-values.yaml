# Turns on every feature of the chart.
image: registry.example/weir:1.1.0
imagePullSecrets: [{name: registry}]
zones:
- {name: "1", kubernetesZone: "1"}
- {name: "no", kubernetesZone: europe-west1-c}
- {name: anywhere}
nodesPerZone: 2
storage: {size: 1024Gi, className: fast}
joinSecret: join
private: true
external:
  hostname: cache.example.com
  port: 443
  loadBalancer:
    enabled: true
    annotations: {example.com/internal: "true"}
    className: example.com/balancer
    sourceRanges: [192.0.2.0/24]
tls:
  certManager:
    issuerRef: {name: company, kind: ClusterIssuer}
    includeServiceNames: true
  extraNames: [192.0.2.7]
clusterDomain: k8s.example
preferClientZone: false
trustedProxies: [10.1.0.0/16 proxy-protocol, "::1 forwarded"]
shutdown: {delaySeconds: 20, graceSeconds: 60}
serviceAccount:
  name: archive
  annotations: {eks.amazonaws.com/role-arn: "arn:aws:iam::123456789012:role/weir"}
monitoring: {namespace: metrics, podMonitor: true, alerts: true, labels: {release: prometheus}, cluster: main}
settings:
  store: {capacity: 80%, compression: false}
  api: {max_blob_bytes: 34359738368}
  listen: {client_extra: ["0.0.0.0:8990"]}
  trace: {sample_ratio: 0.5}
resources:
  limits: {memory: 8Gi}
podLabels: {team: build}
podAnnotations: {example.com/owner: build}
nodeSelector: {pool: cache}
tolerations: [{key: cache, operator: Exists}]
priorityClassName: cache
extraEnv: [{name: WEIR_SETTINGS, value: replicas=3}]
extraVolumes: [{name: client-ca, configMap: {name: client-ca}}]
extraVolumeMounts: [{name: client-ca, mountPath: /etc/client-ca}]
