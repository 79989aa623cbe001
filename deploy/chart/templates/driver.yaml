{{- $driver := .Values.driver }}
{{- $unique := printf "%s-%s" .Release.Namespace .Release.Name }}
{{- $account := print .Release.Name "-provisioner" }}
{{- if and $driver.cache.passthrough (not $driver.cache.size) }}
{{- fail "driver.cache.passthrough needs a cache: set driver.cache.size" }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ $driver.name }}
  labels: {{- include "ebbtide.labels" (list $ "driver") | nindent 4 }}
spec:
  attachRequired: false
  # The driver needs the pod's service account, which is the user of the mount.
  podInfoOnMount: true
  # A recursive chown would rewrite each object. The driver takes a pod's fsGroup by itself.
  fsGroupPolicy: None
  # The kubelet repeats its call for each volume, so that tokens are renewed, and lost mounts made again.
  requiresRepublish: true
  volumeLifecycleModes: [Persistent, Ephemeral]
{{- with $driver.storageClass }}
{{- /* Kubernetes can't change a class's policy. A rollback needs it in each revision. */}}
{{- $existing := get (lookup "storage.k8s.io/v1" "StorageClass" "" .) "reclaimPolicy" }}
{{- $policy := $driver.reclaimPolicy | default $existing | default "Retain" }}
{{- if and $existing (ne $existing $policy) }}
{{- fail (printf "the storage class %s has the policy %s, which can't be changed: set driver.reclaimPolicy=%s, or first run `kubectl delete storageclass %s`, which keeps all volumes" . $existing $existing .) }}
{{- end }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ . }}
  labels: {{- include "ebbtide.labels" (list $ "driver") | nindent 4 }}
provisioner: {{ $driver.name }}
reclaimPolicy: {{ $policy }}
allowVolumeExpansion: true
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "ebbtide.metadata" (list $ "provisioner") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ $unique }}-provisioner}
rules:
- {apiGroups: [""], resources: [persistentvolumes], verbs: [get, list, watch, create, patch, delete]}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [get, list, watch, update]}
- {apiGroups: [""], resources: [persistentvolumeclaims/status], verbs: [patch]}
- {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
- {apiGroups: [""], resources: [pods], verbs: [get]}
- {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
- {apiGroups: [""], resources: [events], verbs: [list, watch, create, update, patch]}
- apiGroups: [storage.k8s.io]
  resources: [storageclasses, csinodes, volumeattributesclasses]
  verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ $unique }}-provisioner}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $unique }}-provisioner}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "ebbtide.metadata" (list $ "provisioner") | nindent 2 }}
rules:
- {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, list, watch, create, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "ebbtide.metadata" (list $ "provisioner") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $account }}}
subjects: [{kind: ServiceAccount, name: {{ $account }}}]
{{- $plugin := printf "{name: %s-plugin, namespace: %s}" $unique $driver.pluginNamespace }}
---
# The plugin has no rights. Its JWT only tells the provisioner on which machine it runs.
apiVersion: v1
kind: ServiceAccount
metadata: {{ $plugin }}
---
# The provisioner writes the public key here by which the plugin recognises it.
apiVersion: v1
kind: ConfigMap
metadata: {{ $plugin }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $plugin }}
rules:
- {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $unique }}-plugin], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $plugin }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $unique }}-plugin}
subjects: [{kind: ServiceAccount, name: {{ $account }}, namespace: {{ .Release.Namespace }}}]
---
apiVersion: v1
kind: Service
metadata: {{- include "ebbtide.metadata" (list $ "provisioner") | nindent 2 }}
spec:
  selector: {{- include "ebbtide.labels" (list $ "provisioner") | nindent 4 }}
  ports: [{port: 7420, targetPort: tokens}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "ebbtide.metadata" (list $ "provisioner") | nindent 2 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{- include "ebbtide.labels" (list $ "provisioner") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ebbtide.labels" (list $ "provisioner") | nindent 8 }}
    spec:
      {{- include "ebbtide.placement" (list $ .Values.controller) | nindent 6 }}
      {{- include "ebbtide.restricted" nil | nindent 6 }}
      {{- include "ebbtide.spread" (list $ "provisioner") | nindent 6 }}
      serviceAccountName: {{ $account }}
      volumes:
      {{- include "ebbtide.keyVolume" . | nindent 6 }}
      - {name: socket, emptyDir: {}}
      containers:
      - name: driver
        {{- include "ebbtide.container" .Values.image | nindent 8 }}
        command:
        - ebb-csi
        - controller
        - --name={{ $driver.name }}
        - --socket=/csi/socket
        - --plugin={{ $driver.pluginNamespace }}/{{ $unique }}-plugin
        - --token-seconds={{ int ($driver.tokenSeconds | default 604800) }}
        ports: [{name: tokens, containerPort: 7420}]
        readinessProbe: {tcpSocket: {port: tokens}, periodSeconds: 2}
        env: {{- include "ebbtide.env" . | nindent 8 }}
        resources: {{ toJson .Values.controller.pod.resources }}
        volumeMounts: [{name: secret, mountPath: /secret}, {name: socket, mountPath: /csi}]
      {{- range $name, $flag := dict "provisioner" "--extra-create-metadata" "resizer" "--handle-volume-inuse-error=false" }}
      - name: {{ $name }}
        {{- include "ebbtide.container" (get $driver.sidecars $name | default $.Values.image) | nindent 8 }}
        command: [/csi-{{ $name }}, --csi-address=/csi/socket, --leader-election, --timeout=60s, {{ $flag }}]
        resources: {requests: {cpu: 10m, memory: 64Mi}}
        volumeMounts: [{name: socket, mountPath: /csi}]
      {{- end }}
---
# The plugin and the mounter each keep the mounts while the other one is replaced. After SIGTERM
# each waits until the other has the mounts, for at most its grace period.
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "ebbtide.metadata" (list $ "mounter") | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "ebbtide.labels" (list $ "mounter") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ebbtide.labels" (list $ "mounter") | nindent 8 }}
    spec:
      {{- include "ebbtide.placement" (list $ $driver "keyless") | nindent 6 }}
      {{- include "ebbtide.restricted" nil | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 3600
      volumes:
      - {name: ebb-mounter, emptyDir: {}}
      {{- if $driver.cache.size }}
      - name: cache
        {{- if $driver.cache.hostPath }}
        hostPath: {path: {{ quote $driver.cache.hostPath }}, type: Directory}
        {{- else }}
        emptyDir: {}
        {{- end }}
      {{- end }}
      - {name: secret, secret: {secretName: {{ include "ebbtide.mounterSecret" . }}, defaultMode: 0440}}
      containers:
      - name: mounter
        {{- include "ebbtide.container" .Values.image | nindent 8 }}
        command:
        - ebb-csi
        - mounter
        - --directory=/link
        - --secret-file=/secret/mounter
        {{- with $driver.cache.size }}
        - --mount-options=cache_dir=/cache,cache_size={{ . }}B
        {{- end }}
        env:
        - {name: EBB_MOUNTER_MEMORY, valueFrom: {resourceFieldRef: {resource: requests.memory}}}
        - {name: EBB_MOUNTER_MOUNTS, value: "{{ int ($driver.mountsPerMachine | default 4) }}"}
        - {name: EBB_MOUNTER_PASSTHROUGH, value: "{{ $driver.cache.passthrough | default false }}"}
        resources: {{ toJson $driver.pod.resources }}
        volumeMounts:
        - {name: secret, mountPath: /secret}
        - {name: ebb-mounter, mountPath: /link}
        {{- if $driver.cache.size }}
        - {name: cache, mountPath: /cache}
        {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $unique }}-seccomp
  namespace: {{ $driver.pluginNamespace }}
  labels: {{- include "ebbtide.labels" (list $ "plugin") | nindent 4 }}
data:
  {{ $driver.name }}.json: {{ .Files.Get "seccomp.json" | quote }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $unique }}-plugin
  namespace: {{ $driver.pluginNamespace }}
  labels: {{- include "ebbtide.labels" (list $ "plugin") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "ebbtide.labels" (list $ "plugin") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ebbtide.labels" (list $ "plugin") | nindent 8 }}
      annotations:
        ebbtide.dev/config: {{ .Files.Get "seccomp.json" | sha256sum }}
    spec:
      {{- include "ebbtide.placement" (list $ $driver "keyless") | nindent 6 }}
      {{- if and (eq $driver.pluginNamespace "kube-system") (not $driver.pod.priorityClassName) }}
      priorityClassName: system-node-critical
      {{- end }}
      securityContext: {runAsUser: 0, runAsGroup: 0, seccompProfile: {type: RuntimeDefault}}
      serviceAccountName: {{ $unique }}-plugin
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 3600
      {{- $socket := printf "%s/plugins/%s/socket" $driver.kubelet $driver.name }}
      volumes:
      - {name: secret, secret: {secretName: {{ include "ebbtide.mounterSecret" . }}, defaultMode: 0440}}
      - name: identity
        projected:
          defaultMode: 0400
          sources:
          - serviceAccountToken: {path: jwt, audience: {{ $driver.name }}}
          # The pod waits for this entry.
          - configMap: {name: {{ $unique }}-plugin, items: [{key: server-key, path: server-key}]}
      - {name: seccomp, configMap: {name: {{ $unique }}-seccomp}}
      - {name: kubelet, hostPath: {path: {{ $driver.kubelet }}, type: Directory}}
      - {name: logs, hostPath: {path: {{ $driver.podLogs | default "/var/log/pods" }}, type: Directory}}
      - {name: registry, hostPath: {path: {{ $driver.kubelet }}/plugins_registry, type: Directory}}
      - {name: socket, hostPath: {path: {{ $socket }}, type: DirectoryOrCreate}}
      containers:
      - name: plugin
        image: {{ quote .Values.image }}
        terminationMessagePolicy: FallbackToLogsOnError
        securityContext: {privileged: true, readOnlyRootFilesystem: true}
        command:
        - ebb-csi
        - node
        - --name={{ $driver.name }}
        - --socket=/csi/csi.sock
        - --machine=$(MACHINE)
        - --kubelet={{ $driver.kubelet }}
        - --secret-file=/secret/mounter
        - --mounter-namespace={{ .Release.Namespace }}
        - --provisioner={{ $account }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:7420
        - --seccomp=/seccomp/{{ $driver.name }}.json
        env:
        - {name: EBB_CLUSTER, value: {{ include "ebbtide.voters" . | quote }}}
        - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        # No limit: the plugin serves the mounts while the mounter is away.
        resources: {requests: {cpu: 10m, memory: 32Mi}}
        volumeMounts:
        - {name: secret, mountPath: /secret}
        - {name: identity, mountPath: /identity}
        - {name: logs, mountPath: /var/log/pods, readOnly: true}
        - {name: seccomp, mountPath: /seccomp}
        - {name: socket, mountPath: /csi}
        - {name: kubelet, mountPath: {{ $driver.kubelet }}, mountPropagation: Bidirectional}
      - name: registrar
        {{- include "ebbtide.container" ($driver.sidecars.registrar | default .Values.image) | nindent 8 }}
        command:
        - /csi-node-driver-registrar
        - --csi-address=/csi/csi.sock
        - --kubelet-registration-path={{ $socket }}/csi.sock
        resources: {requests: {cpu: 10m, memory: 16Mi}}
        volumeMounts: [{name: socket, mountPath: /csi}, {name: registry, mountPath: /registration}]
