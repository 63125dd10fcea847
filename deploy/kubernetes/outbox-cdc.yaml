# An example Deployment of the forwarder. To install it:
#
#   kubectl create secret generic outbox-cdc \
#     --from-literal=database-url='postgres://outbox_cdc:...@db/app' \
#     --from-literal=nats-url='nats://nats:4222'
#   kubectl apply -f outbox-cdc.yaml
#
# Run `outbox-cdc setup` once beforehand, with a role that may create tables and slots; the
# forwarder itself needs fewer privileges (`outbox-cdc setup --dry-run` prints its grants).
#
# With `replicas: 2` the second pod is a standby forwarder. In a rolling update the
# new pod stands by until the old one has drained.
#
# Exit codes 2 and 3 require operator action. Kubernetes restarts the pod regardless
# (CrashLoopBackOff), which is harmless.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-cdc
  labels:
    app.kubernetes.io/name: outbox-cdc
spec:
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: outbox-cdc
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: outbox-cdc
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9477"
        prometheus.io/path: /metrics
    spec:
      automountServiceAccountToken: false
      # This must exceed --shutdown-timeout (default 10s).
      terminationGracePeriodSeconds: 20
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: outbox-cdc
          image: outbox-cdc:local # Use your registry and a pinned version.
          args: ["start"]
          env:
            - name: OUTBOX_CDC_DATABASE_URL
              valueFrom:
                secretKeyRef: {name: outbox-cdc, key: database-url}
            - name: OUTBOX_CDC_NATS_URL
              valueFrom:
                secretKeyRef: {name: outbox-cdc, key: nats-url}
            # The default is the loopback address, which probes cannot reach.
            - name: OUTBOX_CDC_HTTP
              value: 0.0.0.0:9477
            - name: GOMEMLIMIT
              value: 400MiB
            - name: OUTBOX_CDC_LOG_FORMAT
              value: json
          ports:
            - name: http
              containerPort: 9477
          # /livez returns 200 even while PostgreSQL or NATS is unreachable.
          livenessProbe:
            httpGet: {path: /livez, port: http}
            initialDelaySeconds: 5
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          # /readyz returns 200 while the forwarder is streaming or on standby.
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 3
          resources:
            requests:
              cpu: 100m
              memory: 64Mi
            limits:
              # --max-in-flight-bytes (32MiB) bounds the events in memory. This limit allows for 100 MB rows.
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
