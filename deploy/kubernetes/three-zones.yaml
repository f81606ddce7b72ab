# A cluster in three zones, for Kubernetes 1.30 or later: docs/operations/kubernetes.md.
# Before you apply it, set your zone names, the image, the volume size with its
# WEIR_STORE__CAPACITY, and Prometheus's namespace.
#
# Generated from deploy/helm/weir by `WEIR_UPDATE_DOCS=1 bash .ci/test manifest_is_rendered`.
---
# The client port is open to all, the peer port to nodes, and the admin port to Prometheus.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: "weir"
spec:
  podSelector:
    matchLabels: {app: "weir"}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {port: 8980, protocol: TCP}
  - from:
    - podSelector:
        matchLabels: {app: "weir"}
    ports:
    - {port: 8981, protocol: TCP}
  - from:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: "monitoring"}
    ports:
    - {port: 8982, protocol: TCP}
---
# Allows one eviction at a time, and none while a pod is fetching its blobs.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "weir"
spec:
  # One less than the number of nodes. maxUnavailable would not count a StatefulSet that has no pod.
  minAvailable: 2
  # Removes the field from the budget of an earlier version.
  maxUnavailable: null
  selector:
    matchLabels: {app: "weir"}
---
# The identity of the pods. Nodes do not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: "weir"
automountServiceAccountToken: false
---
# Settings of all nodes, as environment variables (docs/configuration.md).
apiVersion: v1
kind: ConfigMap
metadata:
  name: "weir"
data:
  WEIR_PEERS: weir-a-0.weir-nodes:8981,weir-b-0.weir-nodes:8981,weir-c-0.weir-nodes:8981
  WEIR_JOIN_SECRET: /run/secrets/weir/secret
  # Lets nodes join later, including after they lose their volume.
  WEIR_JOIN_USES: "1000"
  WEIR_JOIN_VALID: 3650d
  WEIR_ADVERTISE__CLIENT: "weir:8980"
  # For /metrics. The access rules apply to this port too.
  WEIR_LISTEN__ADMIN: 0.0.0.0:8982
  # The names in the self-issued certificates.
  WEIR_TLS__NAMES: weir,weir.default.svc,weir.default.svc.cluster.local,weir-reads,weir-reads.default.svc,weir-reads.default.svc.cluster.local,weir-reads-headless,weir-reads-headless.default.svc,weir-reads-headless.default.svc.cluster.local
---
# The nodes that have a quorum.
apiVersion: v1
kind: Service
metadata:
  name: "weir"
  labels: {app: "weir"}
spec:
  trafficDistribution: PreferClose
  selector: {app: "weir"}
  ports:
  - {name: clients, port: 8980}
---
# The addresses of all pods, for pulls from a node that serves alone. Clients try one after another.
apiVersion: v1
kind: Service
metadata:
  name: weir-reads-headless
  labels: {app: "weir"}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: "weir"}
  ports:
  - {name: clients, port: 8980}
---
# For existing clients. Prefer weir-reads-headless: this cluster IP also routes to dead pods.
apiVersion: v1
kind: Service
metadata:
  name: weir-reads
  labels: {app: "weir"}
spec:
  publishNotReadyAddresses: true
  selector: {app: "weir"}
  ports:
  - {name: clients, port: 8980}
---
# Peer discovery, including pods that are still starting.
apiVersion: v1
kind: Service
metadata:
  name: weir-nodes
  labels: {app: "weir"}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: "weir"}
  ports:
  - {name: nodes, port: 8981}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: weir-a
  labels: {app: "weir"}
spec:
  serviceName: weir-nodes
  podManagementPolicy: OrderedReady
  # deploy/kubernetes/upgrade replaces the pods. Rolling updates would restart all zones together.
  # The null removes the default of an existing StatefulSet, which OnDelete does not allow.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: "weir", zone: "a"}
  template:
    metadata:
      labels:
        app: weir
        zone: a
      annotations:
        checksum/config: 8c4124b93c3b9526d58a756223bf7ecf9a2390887440a6741d93cd6c5859cc1b
        prometheus.io/port: "8982"
        prometheus.io/scrape: "true"
        weir/derived-capacity: 460800MiB
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - {key: topology.kubernetes.io/zone, operator: In, values: ["zone-a"]}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app: "weir", zone: "a"}
      containers:
      - name: weir
        image: "weir"
        envFrom:
        - configMapRef: {name: "weir"}
        # deploy/kubernetes/upgrade writes this once the cluster exists, so that no pod creates another.
        - configMapRef: {name: weir-created, optional: true}
        env:
        - {name: WEIR_NODE__ZONE, value: "a"}
        - name: POD
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: metadata.name}
        - {name: WEIR_ADVERTISE__PEER, value: "$(POD).weir-nodes:8981"}
        # 90% of the volume size below. Change both together.
        - {name: WEIR_STORE__CAPACITY, value: "460800MiB"}
        - {name: WEIR_SHUTDOWN__DELAY_SECONDS, value: "5"}
        - {name: WEIR_SHUTDOWN__GRACE_SECONDS, value: "15"}
        - {name: WEIR_PRIVATE, value: "true"}
        ports:
        - {name: clients, containerPort: 8980}
        - {name: nodes, containerPort: 8981}
        - {name: admin, containerPort: 8982}
        # Allows up to a day for waiting on peers or rebuilding the index.
        startupProbe:
          exec:
            command: [/usr/bin/weir, ready]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 17280
        # Restarts a process that has not responded for two minutes. A lost quorum does not count.
        livenessProbe:
          exec:
            command: [/usr/bin/weir, ready]
          periodSeconds: 20
          timeoutSeconds: 15
          failureThreshold: 6
        # A pod on a new volume is not ready until it has its blobs, so no other pod is evicted meanwhile.
        readinessProbe:
          exec:
            command: [/usr/bin/weir, ready, --filled]
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          limits:
            memory: 4Gi
          requests:
            cpu: "1"
            memory: 4Gi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - {name: data, mountPath: /var/lib/weir}
        - {name: join, mountPath: /run/secrets/weir, readOnly: true}
        - {name: tls, mountPath: /run/secrets/tls, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      enableServiceLinks: false
      serviceAccountName: "weir"
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The shutdown delay and grace period, plus 10 seconds.
      terminationGracePeriodSeconds: 30
      volumes:
      - name: join
        secret: {secretName: "weir-join"}
      - name: tls
        secret: {secretName: "weir-tls", optional: true}
      - name: tmp
        emptyDir: {}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
    status: {phase: Pending}
    spec:
      volumeMode: Filesystem
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: 500Gi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: weir-b
  labels: {app: "weir"}
spec:
  serviceName: weir-nodes
  podManagementPolicy: OrderedReady
  # deploy/kubernetes/upgrade replaces the pods. Rolling updates would restart all zones together.
  # The null removes the default of an existing StatefulSet, which OnDelete does not allow.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: "weir", zone: "b"}
  template:
    metadata:
      labels:
        app: weir
        zone: b
      annotations:
        checksum/config: 8c4124b93c3b9526d58a756223bf7ecf9a2390887440a6741d93cd6c5859cc1b
        prometheus.io/port: "8982"
        prometheus.io/scrape: "true"
        weir/derived-capacity: 460800MiB
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - {key: topology.kubernetes.io/zone, operator: In, values: ["zone-b"]}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app: "weir", zone: "b"}
      containers:
      - name: weir
        image: "weir"
        envFrom:
        - configMapRef: {name: "weir"}
        # deploy/kubernetes/upgrade writes this once the cluster exists, so that no pod creates another.
        - configMapRef: {name: weir-created, optional: true}
        env:
        - {name: WEIR_NODE__ZONE, value: "b"}
        - name: POD
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: metadata.name}
        - {name: WEIR_ADVERTISE__PEER, value: "$(POD).weir-nodes:8981"}
        # 90% of the volume size below. Change both together.
        - {name: WEIR_STORE__CAPACITY, value: "460800MiB"}
        - {name: WEIR_SHUTDOWN__DELAY_SECONDS, value: "5"}
        - {name: WEIR_SHUTDOWN__GRACE_SECONDS, value: "15"}
        - {name: WEIR_PRIVATE, value: "true"}
        ports:
        - {name: clients, containerPort: 8980}
        - {name: nodes, containerPort: 8981}
        - {name: admin, containerPort: 8982}
        # Allows up to a day for waiting on peers or rebuilding the index.
        startupProbe:
          exec:
            command: [/usr/bin/weir, ready]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 17280
        # Restarts a process that has not responded for two minutes. A lost quorum does not count.
        livenessProbe:
          exec:
            command: [/usr/bin/weir, ready]
          periodSeconds: 20
          timeoutSeconds: 15
          failureThreshold: 6
        # A pod on a new volume is not ready until it has its blobs, so no other pod is evicted meanwhile.
        readinessProbe:
          exec:
            command: [/usr/bin/weir, ready, --filled]
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          limits:
            memory: 4Gi
          requests:
            cpu: "1"
            memory: 4Gi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - {name: data, mountPath: /var/lib/weir}
        - {name: join, mountPath: /run/secrets/weir, readOnly: true}
        - {name: tls, mountPath: /run/secrets/tls, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      enableServiceLinks: false
      serviceAccountName: "weir"
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The shutdown delay and grace period, plus 10 seconds.
      terminationGracePeriodSeconds: 30
      volumes:
      - name: join
        secret: {secretName: "weir-join"}
      - name: tls
        secret: {secretName: "weir-tls", optional: true}
      - name: tmp
        emptyDir: {}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
    status: {phase: Pending}
    spec:
      volumeMode: Filesystem
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: 500Gi
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: weir-c
  labels: {app: "weir"}
spec:
  serviceName: weir-nodes
  podManagementPolicy: OrderedReady
  # deploy/kubernetes/upgrade replaces the pods. Rolling updates would restart all zones together.
  # The null removes the default of an existing StatefulSet, which OnDelete does not allow.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {app: "weir", zone: "c"}
  template:
    metadata:
      labels:
        app: weir
        zone: c
      annotations:
        checksum/config: 8c4124b93c3b9526d58a756223bf7ecf9a2390887440a6741d93cd6c5859cc1b
        prometheus.io/port: "8982"
        prometheus.io/scrape: "true"
        weir/derived-capacity: 460800MiB
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - {key: topology.kubernetes.io/zone, operator: In, values: ["zone-c"]}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {app: "weir", zone: "c"}
      containers:
      - name: weir
        image: "weir"
        envFrom:
        - configMapRef: {name: "weir"}
        # deploy/kubernetes/upgrade writes this once the cluster exists, so that no pod creates another.
        - configMapRef: {name: weir-created, optional: true}
        env:
        - {name: WEIR_NODE__ZONE, value: "c"}
        - name: POD
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: metadata.name}
        - {name: WEIR_ADVERTISE__PEER, value: "$(POD).weir-nodes:8981"}
        # 90% of the volume size below. Change both together.
        - {name: WEIR_STORE__CAPACITY, value: "460800MiB"}
        - {name: WEIR_SHUTDOWN__DELAY_SECONDS, value: "5"}
        - {name: WEIR_SHUTDOWN__GRACE_SECONDS, value: "15"}
        - {name: WEIR_PRIVATE, value: "true"}
        ports:
        - {name: clients, containerPort: 8980}
        - {name: nodes, containerPort: 8981}
        - {name: admin, containerPort: 8982}
        # Allows up to a day for waiting on peers or rebuilding the index.
        startupProbe:
          exec:
            command: [/usr/bin/weir, ready]
          periodSeconds: 5
          timeoutSeconds: 5
          failureThreshold: 17280
        # Restarts a process that has not responded for two minutes. A lost quorum does not count.
        livenessProbe:
          exec:
            command: [/usr/bin/weir, ready]
          periodSeconds: 20
          timeoutSeconds: 15
          failureThreshold: 6
        # A pod on a new volume is not ready until it has its blobs, so no other pod is evicted meanwhile.
        readinessProbe:
          exec:
            command: [/usr/bin/weir, ready, --filled]
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          limits:
            memory: 4Gi
          requests:
            cpu: "1"
            memory: 4Gi
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities:
            drop: [ALL]
        volumeMounts:
        - {name: data, mountPath: /var/lib/weir}
        - {name: join, mountPath: /run/secrets/weir, readOnly: true}
        - {name: tls, mountPath: /run/secrets/tls, readOnly: true}
        - {name: tmp, mountPath: /tmp}
      enableServiceLinks: false
      serviceAccountName: "weir"
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The shutdown delay and grace period, plus 10 seconds.
      terminationGracePeriodSeconds: 30
      volumes:
      - name: join
        secret: {secretName: "weir-join"}
      - name: tls
        secret: {secretName: "weir-tls", optional: true}
      - name: tmp
        emptyDir: {}
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
    status: {phase: Pending}
    spec:
      volumeMode: Filesystem
      accessModes: [ReadWriteOnce]
      resources:
        requests:
          storage: 500Gi
