# Three coordinators. See docs/cluster-operations.md#kubernetes for the secret and the first start.
apiVersion: v1
kind: ConfigMap
metadata: { name: atone-tc }
data:
  tc.toml: |
    join = true
    listen = "0.0.0.0:8091"
    advertise = "POD_NAME.atone-tc:8091"
    http = "0.0.0.0:7091"
    data_dir = "/var/lib/atone/data"
    tokens_file = "/run/atone/tokens"

    [tls]
    certificate = "/run/atone/node.pem"
    key = "/run/atone/node.key"
    authority = "/run/atone/authority.pem"
---
apiVersion: v1
kind: Service
metadata: { name: atone-tc }
spec:
  clusterIP: None
  # Nodes become ready only once they have found each other.
  publishNotReadyAddresses: true
  selector: { app: atone-tc }
  ports:
    - { name: grpc, port: 8091 }
    - { name: https, port: 7091 }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: atone-tc }
spec:
  serviceName: atone-tc
  replicas: 3
  podManagementPolicy: Parallel
  # A restarted node catches up before the next one stops.
  minReadySeconds: 30
  selector: { matchLabels: { app: atone-tc } }
  template:
    metadata: { labels: { app: atone-tc } }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 8091, fsGroup: 8091 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: atone-tc } }
      containers:
        - name: atone-tc
          image: atone-tc
          command:
            - sh
            - -c
            - sed "s/POD_NAME/$HOSTNAME/" /etc/atone/tc.toml > /var/lib/atone/tc.toml && exec atone-tc --config /var/lib/atone/tc.toml
          resources: { requests: { cpu: 500m, memory: 512Mi } }
          livenessProbe:
            httpGet: { scheme: HTTPS, port: 7091, path: /v1/health/alive }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { scheme: HTTPS, port: 7091, path: /v1/health }
          volumeMounts:
            - { name: config, mountPath: /etc/atone }
            - { name: secrets, mountPath: /run/atone }
            - { name: data, mountPath: /var/lib/atone }
      volumes:
        - { name: config, configMap: { name: atone-tc } }
        - { name: secrets, secret: { secretName: atone-tc } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: atone-tc }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: atone-tc } }
