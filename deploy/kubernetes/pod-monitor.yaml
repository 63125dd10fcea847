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
  # The alerting rules and the dashboard tell outboxes apart by this label.
  podTargetLabels: [outbox]
  podMetricsEndpoints:
    - port: http
