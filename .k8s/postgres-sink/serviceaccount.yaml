apiVersion: v1
kind: ServiceAccount
metadata:
  name: mnc-postgres-sink
automountServiceAccountToken: false # the sink doesn't use the Kubernetes API
