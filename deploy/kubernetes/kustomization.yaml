# Apply this directory with `kubectl apply -k`, not with -f. outbox-cdc.yaml lists the prerequisites.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

# Use your registry and a pinned version.
images:
  - name: outbox-cdc
    newName: outbox-cdc
    newTag: local

resources:
  - outbox-cdc.yaml
# With the Prometheus Operator:
#  - pod-monitor.yaml

# To log in to Amazon RDS with IAM tokens:
#patches:
#  - path: token-sidecar.yaml
