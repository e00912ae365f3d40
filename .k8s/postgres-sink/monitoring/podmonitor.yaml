# Unlike a ServiceMonitor, a PodMonitor needs no Service. It also scrapes pods that aren't ready.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: mnc-postgres-sink
spec:
  jobLabel: app.kubernetes.io/name # the alerts expect the job mnc-postgres-sink
  selector:
    matchLabels:
      app.kubernetes.io/name: mnc-postgres-sink
  podMetricsEndpoints:
    - port: http
      path: /metrics
      interval: 15s
