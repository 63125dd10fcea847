# A patch for outbox-cdc.yaml that logs in to Amazon RDS with IAM tokens. It has NOT been tested on
# any provider. It requires Kubernetes 1.29, and a service account that may call rds-db:connect.
# Enable it in kustomization.yaml, or run:
#
#   kubectl patch deployment outbox-cdc --patch-file token-sidecar.yaml
#
# For another provider, change the image and the command that prints the token.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: outbox-cdc
spec:
  template:
    spec:
      serviceAccountName: outbox-cdc
      initContainers:
        - name: token
          image: amazon/aws-cli # Pin a version.
          restartPolicy: Always # This makes it a sidecar.
          command:
            - bash
            - -euc
            - |
              umask 077
              while true; do
                token=$(aws rds generate-db-auth-token --hostname "$DB_HOST" --port 5432 --username outbox_cdc)
                escaped=$(printf %s "$token" | sed 's/[\\:]/\\&/g')
                printf '*:*:*:outbox_cdc:%s\n' "$escaped" >/run/token/pgpass.new
                mv /run/token/pgpass.new /run/token/pgpass

                # A token is valid for 15 minutes.
                sleep 300
              done
          env:
            - {name: DB_HOST, value: app.example.us-east-1.rds.amazonaws.com}
            - {name: AWS_REGION, value: us-east-1}
            - {name: HOME, value: /tmp}
          # The forwarder starts only after the first token has been written.
          startupProbe:
            exec:
              command: [test, -s, /run/token/pgpass]
            periodSeconds: 2
            failureThreshold: 30
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - {name: token, mountPath: /run/token}
      containers:
        - name: outbox-cdc
          env:
            # Add the provider's CA certificates to the Secret outbox-cdc, as ca.pem.
            - name: OUTBOX_CDC_DATABASE_URL
              value: postgres://outbox_cdc@app.example.us-east-1.rds.amazonaws.com/app?sslmode=verify-full&sslrootcert=/etc/outbox-cdc/ca.pem
            - name: PGPASSFILE
              value: /run/token/pgpass
          volumeMounts:
            - {name: token, mountPath: /run/token, readOnly: true}
      volumes:
        - name: token
          emptyDir: {medium: Memory}
