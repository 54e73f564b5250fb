{{/* The templates with a dictionary take `root`, and `part`, which is "tc" or "proxy". */}}

{{- define "atone.labels" -}}
{ app.kubernetes.io/component: {{ .part }}, app.kubernetes.io/instance: {{ .root.Release.Name | quote }}, app.kubernetes.io/name: atone }
{{- end }}

{{/* The coordinators' gRPC addresses, as a TOML array. */}}
{{- define "atone.members" -}}
{{- $members := list }}
{{- range until (int .Values.coordinator.replicas) }}
{{- $members = append $members (printf "%s-tc-%d.%s-tc:8091" $.Release.Name . $.Release.Name) }}
{{- end }}
{{- toJson $members }}
{{- end }}

{{- define "atone.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary .Release.Name "default" .Values.serviceAccount.create) }}
{{- end }}

{{/* The items of a list, to follow the chart's own. */}}
{{- define "atone.items" -}}
{{- range . }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* The checksum restarts the pods after a change of their `values`. More replicas need no restart. */}}
{{- define "atone.podMetadata" -}}
labels: {{ merge (include "atone.labels" . | fromYaml) .values.podLabels | toJson }}
annotations: {{ merge (dict "checksum/config" (omit .values "replicas" | toJson | sha256sum)) .values.podAnnotations | toJson }}
{{- end }}

{{/* What both kinds of pod share. It also takes that kind's `values`. */}}
{{- define "atone.pod" -}}
serviceAccountName: {{ include "atone.serviceAccount" .root | quote }}
automountServiceAccountToken: {{ .root.Values.serviceAccount.automountToken }}
initContainers: {{ toJson .values.initContainers }}
affinity: {{ toJson .values.affinity }}
priorityClassName: {{ quote .values.priorityClassName }}
enableServiceLinks: false
imagePullSecrets: {{ toJson .root.Values.images.pullSecrets }}
nodeSelector: {{ toJson .values.nodeSelector }}
tolerations: {{ toJson .values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 8091
  runAsGroup: 8091
  fsGroup: 8091
  seccompProfile: { type: RuntimeDefault }
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: { matchLabels: {{ include "atone.labels" . }} }
{{- end }}

{{/* What both containers share. It also takes `memoryMiB`. */}}
{{- define "atone.container" -}}
{{- $images := .root.Values.images -}}
image: {{ printf "%s/atone-%s:%s" $images.registry .part ($images.tag | default .root.Chart.AppVersion) | trimPrefix "/" | quote }}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
resources:
  requests: { cpu: {{ .values.cpu | quote }}, memory: {{ int .memoryMiB }}Mi }
  limits: { memory: {{ int .memoryMiB }}Mi }
volumeMounts:
  - { name: config, mountPath: /etc/atone, readOnly: true }
  - { name: secrets, mountPath: /run/atone, readOnly: true }
  - { name: data, mountPath: /var/lib/atone }
  {{- include "atone.items" .values.extraVolumeMounts | indent 2 }}
{{- end }}

{{- define "atone.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: {{ .root.Release.Name }}-{{ .part }} }
spec:
  maxUnavailable: 1
  selector: { matchLabels: {{ include "atone.labels" . }} }
{{- end }}
