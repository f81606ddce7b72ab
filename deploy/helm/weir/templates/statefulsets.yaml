{{- include "weir.checkValues" . -}}
{{- include "weir.checkInstalled" . -}}
{{- $name := .Release.Name -}}
{{- range $zone := .Values.zones }}
{{- $labels := printf "{app: %q, zone: %q}" $name $zone.name }}
{{- $capacity := include "weir.derivedCapacity" (list $ $zone) }}
{{- with $ }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-{{ $zone.name }}
  labels: {app: {{ quote $name }}}
spec:
  serviceName: {{ $name }}-nodes
  {{- /* Stating the default would make `kubectl apply` undo an earlier `kubectl scale`. */}}
  {{- if gt (int .Values.nodesPerZone) 1 }}
  replicas: {{ int .Values.nodesPerZone }}
  {{- end }}
  podManagementPolicy: {{ include "weir.podManagementPolicy" . }}
  # deploy/kubernetes/upgrade replaces the pods. Rolling updates would restart all zones together.
  # The null removes the default of an existing StatefulSet, which OnDelete does not allow.
  updateStrategy: {type: OnDelete, rollingUpdate: null}
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{- merge (dict "app" $name "zone" $zone.name) .Values.podLabels | toYaml | nindent 8 }}
      {{- /* The checksum makes the pods outdated when the ConfigMap changes. */}}
      {{- $checksum := dict "checksum/config" (include "weir.sharedVariables" . | fromYaml | toJson | sha256sum) }}
      {{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "8982" }}
      {{- /* This tells the upgrade script that the operator has not chosen the capacity. */}}
      {{- $derived := empty $capacity | ternary dict (dict "weir/derived-capacity" $capacity) }}
      annotations: {{- merge $checksum $derived .Values.podAnnotations $scrape | toYaml | nindent 8 }}
    spec:
      affinity:
        {{- with $zone.kubernetesZone }}
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - {key: topology.kubernetes.io/zone, operator: In, values: [{{ quote . }}]}
        {{- end }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{ $labels }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
      {{- with get $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      containers:
      - name: weir
        image: {{ quote .Values.image }}
        envFrom:
        - configMapRef: {name: {{ quote $name }}}
        # deploy/kubernetes/upgrade writes this once the cluster exists, so that no pod creates another.
        - configMapRef: {name: {{ $name }}-created, optional: true}
        env:
        - {name: WEIR_NODE__ZONE, value: {{ quote $zone.name }}}
        - name: POD
          valueFrom:
            fieldRef: {apiVersion: v1, fieldPath: metadata.name}
        - {name: WEIR_ADVERTISE__PEER, value: "$(POD).{{ $name }}-nodes:8981"}
        {{- with $capacity }}
        # 90% of the volume size below. Change both together.
        - {name: WEIR_STORE__CAPACITY, value: {{ quote . }}}
        {{- end }}
        {{- include "weir.podVariables" . | nindent 8 }}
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
        {{- with .Values.resources }}
        resources: {{- include "weir.resources" . | nindent 10 }}
        {{- end }}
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
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      enableServiceLinks: false
      serviceAccountName: {{ include "weir.serviceAccount" . | quote }}
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- /* The margin covers the exit, and the 5 s preStop hook that an adopted StatefulSet keeps. */}}
      # The shutdown delay and grace period, plus 10 seconds.
      terminationGracePeriodSeconds: {{ add .Values.shutdown.delaySeconds .Values.shutdown.graceSeconds 10 }}
      volumes:
      - name: join
        secret: {secretName: {{ include "weir.joinSecret" . | quote }}}
      - name: tls
        secret: {secretName: {{ include "weir.tlsSecret" . | quote }}, optional: {{ empty (include "weir.hasCertificate" .) }}}
      - name: tmp
        emptyDir: {}
      {{- with .Values.extraVolumes }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
  volumeClaimTemplates:
  {{- /*
  Server-side apply compares this list, a fieldRef and the NetworkPolicy's rules as a whole. Unless
  their defaults are written out, it reports conflicts with objects that were applied client-side.
  */}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata:
      name: data
    status: {phase: Pending}
    spec:
      volumeMode: Filesystem
      accessModes: [ReadWriteOnce]
      {{- with .Values.storage.className }}
      storageClassName: {{ quote . }}
      {{- end }}
      resources:
        requests:
          storage: {{ .Values.storage.size }}
{{- end }}
{{- end }}
