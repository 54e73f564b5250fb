images:
  # What precedes atone-tc and atone-proxy in the images' names, without a final slash.
  registry: ""
  # The default is the chart's version.
  tag: ""
  pullSecrets: []

# The Kubernetes service account of all pods, as a cloud's workload identity needs. Atone itself never calls Kubernetes.
serviceAccount:
  create: false
  # The default is the release's name if it is created, and otherwise `default`.
  name: ""
  annotations: {}
  automountToken: false

coordinator:
  # The node certificate must name each pod. Before you lower this, run `atone cluster remove` for the last nodes.
  replicas: 3
  # An existing secret with authority.pem, node.pem, node.key and tokens.
  secret: atone-tc
  # The memory for finished transactions. It decides how far `atone lost` reaches back.
  retentionMiB: 128
  # The memory for everything else. The limit is this plus three times the retention, because a node that installs a snapshot holds
  # its old state, the snapshot and its new state.
  baseMemoryMiB: 640
  cpu: 500m
  storage: 10Gi
  storageClass: ""
  # Further sections of tc.toml, such as [[target]], and the variables that they name.
  config: ""
  env: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  initContainers: []
  extraContainers: []
  extraVolumes: []
  extraVolumeMounts: []

proxy:
  replicas: 2
  # An existing secret with authority.pem, proxy.pem and proxy.key. It is mounted at /run/atone.
  secret: atone-proxy
  # Each database's URL is the key NAME-url of that secret. `config` holds further keys of its section in proxy.toml.
  # `passwordFile` is the key of that secret with the password, or the absolute path of a file that another container writes.
  # A changed password then needs no restart.
  #   - name: shop
  #     port: 5432
  #     passwordFile: shop-password
  #     config: |
  #       exclude_tables = ["sessions"]
  databases: []
  # The allow_from of each database whose `config` has none: the networks of the applications, which networkPolicy.applications
  # narrows down. The default is all private networks. It may be empty if each PostgreSQL service account can read pg_hba.conf.
  allowFrom: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, 100.64.0.0/10, 127.0.0.0/8]
  # `config` holds further keys of each [[gateway]] section.
  #   - port: 8080
  #     upstream: http://shop:3000
  #     routes: ["POST /orders"]
  gateways: []
  service:
    type: ClusterIP
    annotations: {}
  commitBy: creator
  # How long a stopping proxy waits for its clients to leave. Keep it above the maximum lifetime of a connection in their pools.
  clientWaitSeconds: 360
  cpu: 500m
  # The pod's limit. Half of it is the proxy's memory_mib, unless `config` sets that.
  memoryMiB: 1024
  # Further top-level keys and sections of proxy.toml, and the variables that they name.
  config: ""
  env: []
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""
  podAnnotations: {}
  podLabels: {}
  initContainers: []
  extraContainers: []
  extraVolumes: []
  extraVolumeMounts: []

serviceMonitor:
  # It needs the Prometheus Operator.
  enabled: false
  # An existing secret whose key `token` has the role monitor.
  tokenSecret: atone-monitor
  labels: {}

networkPolicy:
  enabled: true
  # Who may reach the database ports. The default is every pod of this namespace.
  applications:
    - podSelector: {}
  # Who may reach the gateways. Add the namespace of your ingress controller.
  gatewayClients:
    - podSelector: {}
  # Who may reach the HTTP ports. Add the namespace of Prometheus.
  operators:
    - podSelector: {}
