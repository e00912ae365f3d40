apiVersion: v1
kind: ServiceAccount
metadata:
  name: mnc
automountServiceAccountToken: false # mnc doesn't use the Kubernetes API
