{{- $own := dict "app.kubernetes.io/name" "ebbtide" "app.kubernetes.io/instance" .Release.Name }}
apiVersion: v1
kind: Service
metadata: {{- include "ebbtide.metadata" (list $ "metrics") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ toJson $own }}
  ports: [{name: metrics, port: 7410, targetPort: metrics}]
{{- if and .Values.serviceMonitor.enabled (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1") }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  namespace: {{ .Release.Namespace }}
  labels: {{ merge (dict) $own .Values.serviceMonitor.labels | toJson }}
spec:
  selector:
    matchLabels: {{- include "ebbtide.labels" (list $ "metrics") | nindent 6 }}
  endpoints: [{port: metrics}]
{{- end }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "ebbtide.metadata" (list $ "servers") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ toJson $own }}
  policyTypes: [Ingress]
  ingress:
  # Metrics, the gateway and its page.
  - ports: [{port: 7410}, {port: 9000}, {port: 9001}]
  - from:
    {{- range uniq (list .Release.Namespace .Values.driver.pluginNamespace) }}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}}
      podSelector: {matchLabels: {{ toJson $own }}}
    {{- end }}
    - namespaceSelector: {}
      podSelector: {matchExpressions: [{key: ebbtide.dev/client, operator: Exists}]}
    {{- range .Values.networkPolicy.from }}
    - {{ toJson . }}
    {{- end }}
{{- end }}
