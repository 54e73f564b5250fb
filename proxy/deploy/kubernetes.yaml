# Two proxies for one database. See docs/cluster-operations.md#kubernetes for the secret.
apiVersion: v1
kind: ConfigMap
metadata: { name: atone-proxy }
data:
  proxy.toml: |
    coordinators = ["atone-tc-0.atone-tc:8091", "atone-tc-1.atone-tc:8091", "atone-tc-2.atone-tc:8091"]
    http = "0.0.0.0:7092"
    data_dir = "/var/lib/atone/data"
    shutdown_delay_s = 5

    [coordinator_tls]
    certificate = "/run/atone/shop.pem"
    key = "/run/atone/shop.key"
    authority = "/run/atone/authority.pem"

    [[database]]
    name = "shop"
    listen = "0.0.0.0:15432"
    url = "${DATABASE_URL}"
---
apiVersion: v1
kind: Service
metadata: { name: atone-proxy }
spec:
  selector: { app: atone-proxy }
  ports:
    - { name: shop, port: 15432 }
---
apiVersion: apps/v1
kind: Deployment
metadata: { name: atone-proxy }
spec:
  replicas: 2
  strategy: { rollingUpdate: { maxUnavailable: 0 } }
  selector: { matchLabels: { app: atone-proxy } }
  template:
    metadata: { labels: { app: atone-proxy } }
    spec:
      # More than shutdown_delay_s plus drain_timeout_s.
      terminationGracePeriodSeconds: 45
      securityContext: { runAsNonRoot: true, runAsUser: 8091, fsGroup: 8091 }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: { matchLabels: { app: atone-proxy } }
      containers:
        - name: atone-proxy
          image: atone-proxy
          command: [atone-proxy, --config, /etc/atone/proxy.toml]
          env:
            - name: DATABASE_URL
              valueFrom: { secretKeyRef: { name: atone-proxy, key: url } }
          resources: { requests: { cpu: 500m, memory: 256Mi } }
          livenessProbe:
            httpGet: { scheme: HTTP, port: 7092, path: /v1/health/alive }
            timeoutSeconds: 5
          readinessProbe:
            httpGet: { scheme: HTTP, port: 7092, path: /v1/health/serving }
            periodSeconds: 2
          volumeMounts:
            - { name: config, mountPath: /etc/atone }
            - { name: secrets, mountPath: /run/atone }
            - { name: data, mountPath: /var/lib/atone }
      volumes:
        - { name: config, configMap: { name: atone-proxy } }
        - { name: secrets, secret: { secretName: atone-proxy } }
        - { name: data, emptyDir: {} }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: atone-proxy }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: atone-proxy } }
