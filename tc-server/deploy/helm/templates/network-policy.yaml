{{- if .Values.networkPolicy.enabled }}
{{- $coordinators := include "atone.labels" (dict "root" . "part" "tc") }}
{{- $proxies := include "atone.labels" (dict "root" . "part" "proxy") }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: {{ .Release.Name }}-tc }
spec:
  podSelector: { matchLabels: {{ $coordinators }} }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: { matchLabels: {{ $coordinators }} }
        - podSelector: { matchLabels: {{ $proxies }} }
      ports: [{ port: 8091 }, { port: 7091 }]
    - from: {{ toJson .Values.networkPolicy.operators }}
      ports: [{ port: 7091 }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: {{ .Release.Name }}-proxy }
spec:
  podSelector: { matchLabels: {{ $proxies }} }
  policyTypes: [Ingress]
  ingress:
    {{- range .Values.proxy.databases }}
    - from: {{ toJson $.Values.networkPolicy.applications }}
      ports: [{ port: {{ .port }} }]
    {{- end }}
    {{- range .Values.proxy.gateways }}
    - from: {{ toJson $.Values.networkPolicy.gatewayClients }}
      ports: [{ port: {{ .port }} }]
    {{- end }}
    - from: {{ toJson .Values.networkPolicy.operators }}
      ports: [{ port: 7092 }]
{{- end }}
