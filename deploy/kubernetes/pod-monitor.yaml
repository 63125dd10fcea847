# The Prometheus Operator ignores the scrape annotations of outbox-cdc.yaml, and needs this instead.
# Enable it in kustomization.yaml, and add the labels that your podMonitorSelector requires.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: outbox-cdc
  labels:
    app.kubernetes.io/name: outbox-cdc
spec:
  # This covers all outboxes of the namespace.
  selector:
    matchLabels:
      app.kubernetes.io/name: outbox-cdc
  # Each Deployment is a job of its own, so two outboxes may have the same slot name.
  jobLabel: app.kubernetes.io/instance
  # OutboxCDCDown recognizes pods that have never responded by this label.
  podTargetLabels: [app.kubernetes.io/name]
  podMetricsEndpoints:
    - port: http
