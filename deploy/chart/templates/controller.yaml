{{- $set := print .Release.Name "-data" }}
{{- define "ebbtide.controller" -}}
{{- include "ebbtide.placement" (list $ .Values.controller) }}
{{ include "ebbtide.restricted" nil }}
serviceAccountName: {{ .Release.Name }}-controller
volumes: {{- include "ebbtide.keyVolume" . | nindent 0 }}
containers:
- name: controller
  {{- include "ebbtide.container" .Values.image | nindent 2 }}
  env: {{- include "ebbtide.env" . | nindent 2 }}
  resources: {{ toJson .Values.controller.pod.resources }}
  volumeMounts: [{name: secret, mountPath: /secret}]
  command: [ebb-kubernetes, --set={{ .Release.Name }}-data]
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "ebbtide.metadata" (list $ "controller") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "ebbtide.metadata" (list $ "controller") | nindent 2 }}
rules:
- {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $set }}], verbs: [get, patch]}
- {apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [{{ $set }}], verbs: [get, patch]}
- {apiGroups: [""], resources: [pods], verbs: [list, delete]}
- {apiGroups: [""], resources: [persistentvolumeclaims], verbs: [list, delete, deletecollection]}
- {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "ebbtide.metadata" (list $ "controller") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ .Release.Name }}-controller}
subjects: [{kind: ServiceAccount, name: {{ .Release.Name }}-controller}]
---
# For the zone in each machine's label, and the attribute `keep` of PersistentVolumes.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: {{ .Release.Namespace }}-{{ .Release.Name }}-controller}
rules:
- {apiGroups: [""], resources: [nodes], verbs: [get]}
- {apiGroups: [""], resources: [persistentvolumes], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: {{ .Release.Namespace }}-{{ .Release.Name }}-controller}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Namespace }}-{{ .Release.Name }}-controller}
subjects: [{kind: ServiceAccount, name: {{ .Release.Name }}-controller, namespace: {{ .Release.Namespace }}}]
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {{- include "ebbtide.metadata" (list $ "data") | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "ebbtide.metadata" (list $ "controller") | nindent 2 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{- include "ebbtide.labels" (list $ "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "ebbtide.labels" (list $ "controller") | nindent 8 }}
    spec:
      {{- include "ebbtide.spread" (list $ "controller") | nindent 6 }}
      {{- include "ebbtide.controller" . | nindent 6 }}
        args:
        - run
        - --min={{ int .Values.data.min }}
        - --max={{ int .Values.data.max }}
        - --driver={{ .Values.driver.name }}
        - --node-bytes={{ include "ebbtide.nodeBytes" . }}
        {{- if ne (toString .Values.data.nodes) "auto" }}
        - --nodes={{ int .Values.data.nodes }}
        {{- end }}
---
# If this hook fails, Helm removes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ebbtide.metadata" (list $ "uninstall") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-delete
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # The deadline also counts the time in which the pod waits to be started.
  activeDeadlineSeconds: {{ add .Values.uninstall.deadlineSeconds 30 }}
  template:
    metadata:
      labels: {{- include "ebbtide.labels" (list $ "uninstall") | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "ebbtide.controller" . | nindent 6 }}
        args:
        - uninstall
        - --selector=app.kubernetes.io/name=ebbtide,app.kubernetes.io/instance={{ .Release.Name }}
        - --timeout={{ int .Values.uninstall.timeoutSeconds }}
        - --deadline={{ int .Values.uninstall.deadlineSeconds }}
