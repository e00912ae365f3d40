# Ingress: HTTP from the same namespace. Egress: DNS, Postgres and NATS ports, to any address.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mnc-postgres-sink
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: mnc-postgres-sink
      app.kubernetes.io/instance: mnc
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector: {}
      ports:
        - port: http
  egress:
    - ports:
        - { port: 53, protocol: UDP }
        - { port: 53, protocol: TCP }
    - ports:
        - { port: 5432, protocol: TCP }
        - { port: 4222, protocol: TCP }
