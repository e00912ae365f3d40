apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mnc
spec:
  maxUnavailable: 1 # Raft needs a majority
  # No pod is ready while MongoDB or NATS is down, and that shouldn't block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: mnc
