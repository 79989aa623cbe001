{{/* A container that runs `ebb`. Takes (list $ NAME ARGUMENTS). */}}
{{- define "ebbtide.command" -}}
{{- $ := first . -}}
- name: {{ index . 1 }}
  {{- include "ebbtide.container" $.Values.image | nindent 2 }}
  env: {{- include "ebbtide.env" $ | nindent 2 }}
  resources: {{ toJson $.Values.controller.pod.resources }}
  volumeMounts: [{name: secret, mountPath: /secret}]
  command: {{ prepend (last .) "ebb" | toJson }}
{{- end }}
{{- if .Values.buckets }}
# The image has no shell, so each bucket has a container. To add a bucket again changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ebbtide.metadata" (list $ "buckets") | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # The servers may still be starting.
  backoffLimit: 3
  template:
    metadata:
      labels: {{- include "ebbtide.labels" (list $ "buckets") | nindent 8 }}
    spec:
      restartPolicy: Never
      {{- include "ebbtide.placement" (list $ .Values.controller) | nindent 6 }}
      {{- include "ebbtide.restricted" nil | nindent 6 }}
      automountServiceAccountToken: false
      volumes: {{- include "ebbtide.keyVolume" . | nindent 6 }}
      initContainers:
      {{- range $index, $bucket := .Values.buckets }}
      {{- $words := list "bucket" "add" .path .url (print "--uid=" (int64 .uid)) (print "--gid=" (int64 .gid)) }}
      {{- range $name := list "endpoint" "region" "credentials" }}
      {{- with get $bucket $name }}{{ $words = append $words (printf "--%s=%s" $name .) }}{{ end }}
      {{- end }}
      {{- if .readOnly }}{{ $words = append $words "--read-only" }}{{ end }}
      {{- $words = concat $words (.options | default list) }}
      {{- include "ebbtide.command" (list $ (print "add-" $index) $words) | nindent 6 }}
      {{- end }}
      containers: {{- include "ebbtide.command" (list $ "list" (list "bucket" "list")) | nindent 6 }}
{{- end }}
