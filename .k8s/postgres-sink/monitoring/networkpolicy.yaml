# Allows scrapes from the namespace in which Prometheus runs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mnc-postgres-sink-monitoring
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: mnc-postgres-sink
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - port: http
