# Ingress: HTTP from the same namespace. Probes come from the node, which is always allowed.
# Egress: DNS, MongoDB and NATS ports, to any address. An overlay can restrict the addresses.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: mnc
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: mnc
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
        - { port: 27017, protocol: TCP }
        - { port: 4222, protocol: TCP }
