{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.serviceMonitor.labels }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: { app.kubernetes.io/name: atone, app.kubernetes.io/instance: {{ .Release.Name | quote }} }
  endpoints:
    # The proxies.
    - port: http
    # The coordinators. They share one certificate, which names each of them.
    - port: https
      scheme: https
      authorization: { credentials: { name: {{ .Values.serviceMonitor.tokenSecret | quote }}, key: token } }
      tlsConfig:
        serverName: {{ .Release.Name }}-tc-0.{{ .Release.Name }}-tc
        ca: { secret: { name: {{ .Values.coordinator.secret | quote }}, key: authority.pem } }
{{- end }}
