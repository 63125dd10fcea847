# An example Deployment of a leader and a standby forwarder. Set the image in kustomization.yaml and
# the two URLs below, and run in this directory:
#
#   echo '*:*:app:outbox_cdc:PASSWORD' >pgpass
#   kubectl create secret generic outbox-cdc --from-file=pgpass --from-file=nats.creds
#   kubectl apply -k .
#   kubectl exec deployment/outbox-cdc -- outbox-cdc status
#
# Run `outbox-cdc setup` once beforehand, with a role that may create schemas and slots; the
# forwarder itself needs fewer privileges (`outbox-cdc setup --dry-run` prints its grants).
#
# For another outbox, change the label app.kubernetes.io/instance, --slot and the names of the objects.
# Do not give the pods a label named `outbox`: as a target label, it would displace that of the metrics.
#
# Exit codes 2 and 3 require operator action. Kubernetes restarts the pod regardless
# (CrashLoopBackOff), which is harmless.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-cdc
  labels:
    app.kubernetes.io/name: outbox-cdc
    app.kubernetes.io/instance: orders
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: outbox-cdc
      app.kubernetes.io/instance: orders
  strategy:
    type: RollingUpdate
    rollingUpdate:
      # One forwarder delivers while the other is replaced. On two nodes, a surge pod would share
      # a node with a pod that stays.
      maxSurge: 0
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: outbox-cdc
        app.kubernetes.io/instance: orders
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "9477"
        prometheus.io/path: /metrics
    spec:
      # The forwarders belong on different nodes. If that were required, an update would never finish
      # on a single node, or while one of two is down.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: outbox-cdc
                    app.kubernetes.io/instance: orders
      automountServiceAccountToken: false
      # This must exceed --shutdown-timeout (default 10s).
      terminationGracePeriodSeconds: 20
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: outbox-cdc
          image: outbox-cdc:local # kustomization.yaml replaces this.
          # The table, stream, subject and format come from the definition that setup has stored.
          args: ["start", "--slot", "outbox"]
          env:
            # Connect to PostgreSQL directly, not through a connection pooler.
            - name: OUTBOX_CDC_DATABASE_URL
              value: postgres://outbox_cdc@db1,db2/app
            - name: PGPASSFILE
              value: /etc/outbox-cdc/pgpass
            - name: OUTBOX_CDC_NATS_URL
              value: nats://nats:4222
            - name: OUTBOX_CDC_NATS_CREDS
              value: /etc/outbox-cdc/nats.creds
            # The default is the loopback address, which probes cannot reach.
            - name: OUTBOX_CDC_HTTP
              value: 0.0.0.0:9477
            - name: GOMEMLIMIT
              value: 400MiB
            - name: OUTBOX_CDC_LOG_FORMAT
              value: json
          # The files are read at each connection, so rotating the Secret needs no restart. Do not
          # use subPath, because Kubernetes does not update such mounts.
          volumeMounts:
            - name: credentials
              mountPath: /etc/outbox-cdc
              readOnly: true
            # `outbox-cdc drill` creates its sockets here.
            - name: tmp
              mountPath: /tmp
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
      volumes:
        - name: credentials
          secret:
            secretName: outbox-cdc
            defaultMode: 0440
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: outbox-cdc
  labels:
    app.kubernetes.io/name: outbox-cdc
    app.kubernetes.io/instance: orders
spec:
  maxUnavailable: 1
  # Neither pod is ready while PostgreSQL or NATS is unreachable, which must not block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: outbox-cdc
      app.kubernetes.io/instance: orders
