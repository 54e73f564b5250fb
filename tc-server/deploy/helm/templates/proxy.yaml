{{- if or .Values.proxy.databases .Values.proxy.gateways }}
{{- $name := printf "%s-proxy" .Release.Name }}
{{- $values := .Values.proxy }}
{{- if eq (toString $values.defaults) "0.6" }}
{{- fail "proxy.defaults: the defaults of 0.6 are no longer supported; remove this value. If an application needs one of them, set proxy.commitBy to anyone, or put strict = false or trusted_owners into its database's config" }}
{{- end }}
{{- $this := dict "root" . "part" "proxy" "values" $values "memoryMiB" $values.memoryMiB }}
apiVersion: v1
kind: ConfigMap
metadata: { name: {{ $name }} }
data:
  proxy.toml: |
    coordinators = {{ include "atone.members" . }}
    http = "0.0.0.0:7092"
    data_dir = "/var/lib/atone/data"
    commit_by = {{ quote $values.commitBy }}
    shutdown_delay_s = 5
    client_wait_s = {{ int $values.clientWaitSeconds }}
    {{- if not (contains "memory_mib" $values.config) }}
    memory_mib = {{ max 16 (div $values.memoryMiB 2) }}
    {{- end }}
    {{- $values.config | nindent 4 }}
    [coordinator_tls]
    certificate = "/run/atone/proxy.pem"
    key = "/run/atone/proxy.key"
    authority = "/run/atone/authority.pem"
    {{- range $number, $database := $values.databases }}

    [[database]]
    name = {{ quote .name }}
    listen = "0.0.0.0:{{ .port }}"
    url = "{{ printf "${DATABASE_URL_%d}" $number }}"
    {{- with .passwordFile }}
    password_file = {{ ternary . (printf "/run/atone/%s" .) (hasPrefix "/" .) | quote }}
    {{- end }}
    {{- if and $values.allowFrom (not (regexMatch "(?m)^\\s*allow_from\\s*=" (.config | default ""))) }}
    allow_from = {{ toJson $values.allowFrom }}
    {{- end }}
    {{- .config | default "" | nindent 4 }}
    {{- end }}
    {{- range $values.gateways }}

    [[gateway]]
    listen = "0.0.0.0:{{ .port }}"
    upstream = {{ quote .upstream }}
    routes = {{ toJson .routes }}
    {{- .config | default "" | nindent 4 }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "atone.labels" $this }}
  annotations: {{ toJson $values.service.annotations }}
spec:
  type: {{ $values.service.type }}
  selector: {{ include "atone.labels" $this }}
  ports:
    - { name: http, port: 7092 }
    {{- range $values.databases }}
    - { name: tcp-{{ .port }}, port: {{ .port }} }
    {{- end }}
    {{- range $values.gateways }}
    - { name: http-{{ .port }}, port: {{ .port }} }
    {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: {{ $name }} }
spec:
  replicas: {{ $values.replicas }}
  strategy: { rollingUpdate: { maxUnavailable: 0, maxSurge: 1 } }
  selector: { matchLabels: {{ include "atone.labels" $this }} }
  template:
    metadata:
      {{- include "atone.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "atone.pod" $this | nindent 6 }}
      # More than shutdown_delay_s, client_wait_s and drain_timeout_s together.
      terminationGracePeriodSeconds: {{ add $values.clientWaitSeconds 45 }}
      containers:
        - name: atone-proxy
          {{- include "atone.container" $this | nindent 10 }}
          command: [atone-proxy, --config, /etc/atone/proxy.toml]
          env:
            {{- range $number, $database := $values.databases }}
            - name: DATABASE_URL_{{ $number }}
              valueFrom: { secretKeyRef: { name: {{ $values.secret | quote }}, key: "{{ .name }}-url" } }
            {{- end }}
            {{- range $values.env }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - { name: http, containerPort: 7092 }
          # A new pod must have reached each database once. A later outage of one leaves it ready.
          startupProbe:
            httpGet: { scheme: HTTP, port: 7092, path: /v1/health/started }
            periodSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: { scheme: HTTP, port: 7092, path: /v1/health/alive }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { scheme: HTTP, port: 7092, path: /v1/health/serving }
            periodSeconds: 2
        {{- include "atone.items" $values.extraContainers | indent 8 }}
      volumes:
        {{- include "atone.items" $values.extraVolumes | indent 8 }}
        - { name: config, configMap: { name: {{ $name }} } }
        - { name: secrets, secret: { secretName: {{ $values.secret | quote }}, defaultMode: 0440 } }
        - { name: data, emptyDir: {} }
---
{{ include "atone.disruptionBudget" $this }}
{{- end }}
