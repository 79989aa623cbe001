{{- define "ebbtide.meta.toml" -}}
{{- $url := splitn "://" 2 .Values.bucket }}
{{- $names := splitList "/" $url._1 }}
{{- $bucket := dict }}
{{- if eq $url._0 "gs" }}{{ $bucket = dict "store" "google" }}
{{- else if eq $url._0 "az" }}
{{- $bucket = dict "store" "azure" "account" (first $names) }}{{ $names = rest $names }}
{{- end }}
{{- $_ := set $bucket "bucket" (first $names) }}
{{- $_ = set $bucket "prefix" (rest $names | join "/" | trimAll "/") }}
{{- with .Values.credentials.name }}{{ $_ = set $bucket "credentials_name" . }}{{ end }}
{{- range $name, $value := pick .Values.s3 "endpoint" "region" }}
{{- if $value }}{{ $_ := set $bucket $name $value }}{{ end }}
{{- end }}
{{- include "ebbtide.toml" (mergeOverwrite (dict
  "dir" "/state/meta" "key_file" "/secret/key" "listen" "0.0.0.0:7400" "metrics" "0.0.0.0:7410"
  "advertise" (printf "${POD_NAME}.%s.svc.%s:7400" .Release.Namespace .Values.clusterDomain)
  "servers" (splitList "," (include "ebbtide.voters" .)) "replicas" (int .Values.data.copies)
  "pg_count" (int .Values.data.groups) "shards" (int .Values.meta.shards)
  "bucket" $bucket) .Values.meta.config) }}
{{- end }}

{{- define "ebbtide.data.toml" -}}
{{- $cores := int (.Values.data.config.cores | default 1) }}
{{- include "ebbtide.toml" (mergeOverwrite (dict
  "dir" "/state/data" "key_file" "/secret/key" "listen" "0.0.0.0" "metrics" "0.0.0.0:7410"
  "name" "${POD_NAME}" "advertise" "${POD_IP}" "ports" (untilStep 7500 (int (add 7500 $cores)) 1)
  "meta" (splitList "," (include "ebbtide.voters" .)) "hand_over_s" (int .Values.data.handOverSeconds)
  "capacity_bytes" (int64 (include "ebbtide.nodeBytes" .)) "disk_percent_max" 85) .Values.data.config) }}
{{- end }}

{{- define "ebbtide.gateway.toml" -}}
{{- $host := printf "%s-gateway.%s" .Release.Name .Release.Namespace }}
{{- include "ebbtide.toml" (mergeOverwrite (dict
  "key_file" "/secret/key" "listen" "0.0.0.0:9000" "page" "0.0.0.0:9001" "metrics" "0.0.0.0:7410"
  "advertise" "${POD_IP}" "peer_port" 7403 "meta" (splitList "," (include "ebbtide.voters" .))
  "hand_over_s" (int .Values.gateway.handOverSeconds)
  "page_hosts" (list $host (print $host ".svc") (print $host ".svc." .Values.clusterDomain))
  "bucket" .Values.bucket) .Values.gateway.config) }}
{{- end }}

{{- $before := lookup "apps/v1" "StatefulSet" .Release.Namespace (print .Release.Name "-meta") }}
{{- if gt (int (dig "spec" "replicas" 0 $before)) (int .Values.meta.voters) }}
{{- fail "meta.voters can't be lowered: uninstall, which flushes, and install again" }}
{{- end }}
{{- range $value, $key := dict "data.groups" "pg_count" "meta.shards" "shards" }}
{{- if hasKey $.Values.meta.config $key }}
{{- fail (printf "set %s in place of meta.config.%s" $value $key) }}
{{- end }}
{{- end }}
{{- range $value, $number := dict "data.groups" .Values.data.groups "meta.shards" .Values.meta.shards }}
{{- $was := dig "metadata" "annotations" (print "ebbtide.dev/" $value) "" $before }}
{{- if and $was (ne $was (toString (int $number))) }}
{{- fail (printf "%s is %s and can't be changed: uninstall, which flushes, and install again" $value $was) }}
{{- end }}
{{- end }}
{{- range $part := list "meta" "data" }}
{{- $set := lookup "apps/v1" "StatefulSet" $.Release.Namespace (print $.Release.Name "-" $part) }}
{{- $volume := dig "metadata" "annotations" "ebbtide.dev/volume" "" $set }}
{{- if and $volume (ne $volume (include "ebbtide.volume" (get $.Values $part))) }}
{{- fail (printf "%s.size or .storageClass has changed from %q: run deploy/change-disks first" $part $volume) }}
{{- end }}
{{- if and $.Release.IsUpgrade (lookup "v1" "ConfigMap" $.Release.Namespace (print $.Release.Name "-" $part "-next")) }}
{{- fail (printf "deploy/change-disks was interrupted: run it again for %s" $part) }}
{{- end }}
{{- end }}
{{- if or (hasKey .Values.meta.config "zone") (hasKey .Values.data.config "zone") }}
{{- fail "a server gets its zone from its machine's label topology.kubernetes.io/zone, not from `config`" }}
{{- end }}
{{- $named := .Values.credentials.name }}
{{- range .Values.buckets }}{{ $named = $named | default .credentials }}{{ end }}
{{- if and $named (not .Values.credentials.secret) }}
{{- fail (printf "the credentials %q need credentials.secret, a Secret with that entry" $named) }}
{{- end }}
{{- $most := ternary .Values.data.max .Values.data.nodes (eq (toString .Values.data.nodes) "auto") }}
{{- if gt (int .Values.data.min) (int .Values.data.max) }}
{{- fail "data.min is larger than data.max" }}
{{- else if and $most (lt (int $most) (int .Values.data.copies)) }}
{{- fail "each of data.copies needs a node: allow more nodes, or set data.copies=1" }}
{{- end }}

{{- if and .Values.secret (has (.Values.driver.secret | default "") (list "" .Values.secret)) }}
{{- fail "each machine could read `secret`: move its entry `mounter` to a Secret of its own, and set driver.secret" }}
{{- end }}

{{- if not .Values.secret }}
{{- $name := include "ebbtide.secret" . }}{{ $plugins := .Values.driver.pluginNamespace }}
{{- $new := dict "key" (randBytes 32 | sha256sum | b64enc) "mounter" (randBytes 32 | sha256sum | b64enc) }}
{{- $data := merge (dict) ((lookup "v1" "Secret" .Release.Namespace $name).data | default dict) $new }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "ebbtide.labels" (list $ "key") | nindent 4 }}
  # Users' tokens need this key, and so do volumes that an uninstall without its hook has left.
  annotations: {helm.sh/resource-policy: keep}
data: {{ toJson $data }}
{{- if and (ne $plugins .Release.Namespace) (lookup "v1" "Secret" $plugins $name) }}
---
# Release 0.1.0 had a copy of the key for the plugin. Helm never deletes that one.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $plugins }}
  labels: {{- include "ebbtide.labels" (list $ "key") | nindent 4 }}
data: {key: "", mounter: {{ quote $data.mounter }}}
{{- end }}
{{- range ternary list (uniq (list .Release.Namespace $plugins)) (not (empty .Values.driver.secret)) }}
---
# A kubelet may read the whole of each Secret that one of its pods uses.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "ebbtide.mounterSecret" $ }}
  namespace: {{ . }}
  labels: {{- include "ebbtide.labels" (list $ "mounter") | nindent 4 }}
data: {mounter: {{ quote $data.mounter }}}
{{- end }}
{{- end }}
