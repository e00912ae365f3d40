# A headless service that gives each pod a DNS name. The instances communicate through NATS.
apiVersion: v1
kind: Service
metadata:
  name: mnc
spec:
  clusterIP: None
  publishNotReadyAddresses: true # keeps /status and /metrics reachable when a pod isn't ready
  ports:
    - name: http
      port: 3000
      targetPort: http
