{{/* The labels of a part. Takes (list $ PART). */}}
{{- define "ebbtide.labels" -}}
{{- $ := first . -}}
app.kubernetes.io/name: ebbtide
app.kubernetes.io/instance: {{ $.Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name, namespace and labels of a part. Takes (list $ PART). */}}
{{- define "ebbtide.metadata" -}}
{{- $ := first . -}}
name: {{ $.Release.Name }}-{{ last . }}
namespace: {{ $.Release.Namespace }}
labels: {{- include "ebbtide.labels" . | nindent 2 }}
{{- end }}

{{/* A Service for each voter: its address outlives the pod's, so no DNS cache gets stale. */}}
{{- define "ebbtide.voters" -}}
{{- $all := list }}
{{- range until (int .Values.meta.voters) }}
{{- $host := printf "%s-meta-%d.%s.svc.%s" $.Release.Name . $.Release.Namespace $.Values.clusterDomain }}
{{- $all = append $all (printf "%s:7400" $host) }}
{{- end }}
{{- join "," $all }}
{{- end }}

{{- define "ebbtide.secret" -}}
{{ .Values.secret | default (printf "%s-%s-key" .Release.Namespace .Release.Name) }}
{{- end }}

{{- define "ebbtide.mounterSecret" -}}
{{ .Values.driver.secret | default (printf "%s-%s-mounter" .Release.Namespace .Release.Name) }}
{{- end }}

{{/* The bytes of a node's store. The rest of its volume is for the file system and the reserve.
deploy/change-disks has the same formula. */}}
{{- define "ebbtide.nodeBytes" -}}
{{- $size := .Values.data.size }}
{{- $unit := get (dict "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776) (trunc -2 $size) }}
{{- sub (mul (div (mul (regexFind "[0-9]+" $size) $unit) 100) 85) 268435456 }}
{{- end }}

{{/* The values of a StatefulSet that only deploy/change-disks may change. Takes a part's values. */}}
{{- define "ebbtide.volume" -}}
{{ .size }},{{ .storageClass }}
{{- end }}

{{/* Makes the whole numbers of a dict integers: Helm reads those of files and releases as floats. */}}
{{- define "ebbtide.integers" -}}
{{- range $name, $value := . }}
{{- if kindIs "map" $value }}{{ include "ebbtide.integers" $value }}
{{- else if and (kindIs "float64" $value) (eq (floor $value) $value) }}{{ $_ := set $ $name (int64 $value) }}
{{- end }}
{{- end }}
{{- end }}

{{- define "ebbtide.toml" -}}
{{- $copy := deepCopy . }}{{ include "ebbtide.integers" $copy }}{{ toToml $copy }}
{{- end }}

{{/* The fields that all pods have. Takes (list $ VALUES), and a third item if the pod has no key. */}}
{{- define "ebbtide.placement" -}}
{{- $ := first . }}{{ $pod := omit (index . 1).pod "resources" }}
{{- if and (eq (len .) 2) $.Values.serverNodeSelector }}
{{- $_ := set $pod "nodeSelector" (merge (dict) $.Values.serverNodeSelector ($pod.nodeSelector | default dict)) }}
{{- end -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
{{- range $name, $value := $pod }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}

{{/* The Pod Security level `restricted`, for a pod. Takes the seccomp profile, or nothing. */}}
{{- define "ebbtide.restricted" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 7400
  runAsGroup: 7400
  fsGroup: 7400
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {{ . | default (dict "type" "RuntimeDefault") | toJson }}
{{- end }}

{{/* The same for a container. An error's text is then in `kubectl describe`. Takes the image. */}}
{{- define "ebbtide.container" -}}
image: {{ quote . }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* With these variables, `kubectl exec POD -- ebb status` works. */}}
{{- define "ebbtide.env" -}}
- {name: EBB_CLUSTER, value: {{ include "ebbtide.voters" . | quote }}}
- {name: EBB_KEY_FILE, value: /secret/key}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
{{- end }}

{{- define "ebbtide.keyVolume" -}}
- {name: secret, secret: {secretName: {{ include "ebbtide.secret" . }}, defaultMode: 0440}}
{{- end }}

{{/* Spreads a part's pods over the machines. Takes (list $ PART). */}}
{{- define "ebbtide.spread" -}}
{{- $isStrict := and (eq (last .) "data") (first .).Values.data.onePerMachine -}}
topologySpreadConstraints:
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" $isStrict }}
  {{- if $isStrict }}
  minDomains: 1000000
  {{- end }}
  labelSelector:
    matchLabels: {{- include "ebbtide.labels" . | nindent 6 }}
{{- end }}

{{/* Spreads a part's pods over the zones. Takes (list $ PART). This is no spread constraint, because
the scheduler ignores all of those on a machine that lacks the label of one. */}}
{{- define "ebbtide.zones" -}}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: topology.kubernetes.io/zone
        labelSelector:
          matchLabels: {{- include "ebbtide.labels" . | nindent 12 }}
{{- end }}

{{/* The pod of `ebb serve PART`. Takes (list $ PART SECCOMP-PROFILE). */}}
{{- define "ebbtide.server" -}}
{{- $ := first . }}{{ $part := index . 1 }}{{ $values := get $.Values $part }}
{{- $usesBuckets := ne $part "gateway" -}}
metadata:
  labels: {{- include "ebbtide.labels" (list $ $part) | nindent 4 }}
    {{- if and $usesBuckets (hasKey $.Values.s3.annotations "azure.workload.identity/client-id") }}
    azure.workload.identity/use: "true"
    {{- end }}
  annotations:
    # The settings are part of the pod, not of a ConfigMap. So a pod of the previous release that
    # restarts during an upgrade never reads settings that it doesn't know.
    ebbtide.dev/config: {{ include (print "ebbtide." $part ".toml") $ | quote }}
spec:
  {{- $pod := mergeOverwrite (include "ebbtide.zones" (list $ $part) | fromYaml) (deepCopy $values.pod) }}
  {{- include "ebbtide.placement" (list $ (dict "pod" $pod)) | nindent 2 }}
  {{- include "ebbtide.restricted" (last .) | nindent 2 }}
  {{- include "ebbtide.spread" (list $ $part) | nindent 2 }}
  serviceAccountName: {{ $.Release.Name }}-servers
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: {{ add 30 ($values.handOverSeconds | default 0) }}
  containers:
  - name: {{ $part }}
    {{- include "ebbtide.container" $.Values.image | nindent 4 }}
    command: [ebb, serve, {{ $part }}, --config, /config/{{ $part }}.toml]
    env: {{- include "ebbtide.env" $ | nindent 4 }}
    {{- if and $usesBuckets $.Values.s3.secret }}
    envFrom: [{secretRef: {name: {{ quote $.Values.s3.secret }}}}]
    {{- end }}
    resources: {{ toJson $values.pod.resources }}
    ports: [{name: metrics, containerPort: 7410}]
    readinessProbe: {httpGet: {path: /readyz, port: metrics}, periodSeconds: 2, timeoutSeconds: 5}
    livenessProbe: {httpGet: {path: /livez, port: metrics}, failureThreshold: 12, timeoutSeconds: 5}
    volumeMounts:
    - {name: secret, mountPath: /secret}
    - {name: config, mountPath: /config}
    {{- if and $usesBuckets $.Values.credentials.secret }}
    - {name: credentials, mountPath: /etc/ebb/credentials}
    {{- end }}
    {{- if $values.size }}
    - {name: state, mountPath: /state}
    {{- end }}
  volumes:
  {{- include "ebbtide.keyVolume" $ | nindent 2 }}
  - name: config
    downwardAPI:
      defaultMode: 0440
      items: [{path: {{ $part }}.toml, fieldRef: {fieldPath: "metadata.annotations['ebbtide.dev/config']"}}]
  {{- if and $usesBuckets $.Values.credentials.secret }}
  - {name: credentials, secret: {secretName: {{ quote $.Values.credentials.secret }}, defaultMode: 0440}}
  {{- end }}
{{- end }}

{{/* The StatefulSet's part for `meta` or `data`. Takes (list $ PART). */}}
{{- define "ebbtide.stateful" -}}
{{- $ := first . }}{{ $values := get $.Values (last .) -}}
serviceName: {{ $.Release.Name }}-metrics
# Pods start together: the first voters wait for each other, and data nodes need no order.
podManagementPolicy: Parallel
minReadySeconds: 2
selector:
  matchLabels: {{- include "ebbtide.labels" . | nindent 4 }}
volumeClaimTemplates:
- metadata: {name: state}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ $values.size }}}}
    {{- with $values.storageClass }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end }}
