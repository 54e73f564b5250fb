{{- $name := printf "%s-tc" .Release.Name }}
{{- $values := .Values.coordinator }}
{{- $this := dict "root" . "part" "tc" "values" $values "memoryMiB" (add $values.baseMemoryMiB (mul 3 $values.retentionMiB)) }}
apiVersion: v1
kind: ConfigMap
metadata: { name: {{ $name }} }
data:
  {{- range until (int $values.replicas) }}
  {{ $name }}-{{ . }}.toml: |
    members = {{ include "atone.members" $ }}
    advertise = "{{ $name }}-{{ . }}.{{ $name }}:8091"
    listen = "0.0.0.0:8091"
    http = "0.0.0.0:7091"
    data_dir = "/var/lib/atone/data"
    retention_mib = {{ int $values.retentionMiB }}
    tokens_file = "/run/atone/tokens"
    {{- $values.config | nindent 4 }}
    [tls]
    certificate = "/run/atone/node.pem"
    key = "/run/atone/node.key"
    authority = "/run/atone/authority.pem"
  {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "atone.labels" $this }}
spec:
  clusterIP: None
  # Nodes become ready only once they have found each other.
  publishNotReadyAddresses: true
  selector: {{ include "atone.labels" $this }}
  ports:
    - { name: grpc, port: 8091 }
    - { name: https, port: 7091 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: {{ $name }} }
spec:
  serviceName: {{ $name }}
  replicas: {{ $values.replicas }}
  podManagementPolicy: Parallel
  # A restarted node is ready only when it has caught up, so the next one stops no earlier. This adds a margin from Kubernetes 1.34 on.
  minReadySeconds: 30
  selector: { matchLabels: {{ include "atone.labels" $this }} }
  template:
    metadata:
      {{- include "atone.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "atone.pod" $this | nindent 6 }}
      containers:
        - name: atone-tc
          {{- include "atone.container" $this | nindent 10 }}
          command: [atone-tc, --config, /etc/atone/$(POD_NAME).toml]
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: grpc, containerPort: 8091 }
            - { name: https, containerPort: 7091 }
          livenessProbe:
            httpGet: { scheme: HTTPS, port: 7091, path: /v1/health/alive }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { scheme: HTTPS, port: 7091, path: /v1/health }
        {{- include "atone.items" $values.extraContainers | indent 8 }}
      volumes:
        {{- include "atone.items" $values.extraVolumes | indent 8 }}
        - { name: config, configMap: { name: {{ $name }} } }
        - { name: secrets, secret: { secretName: {{ $values.secret | quote }}, defaultMode: 0440 } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources: { requests: { storage: {{ $values.storage }} } }
---
{{ include "atone.disruptionBudget" $this }}
