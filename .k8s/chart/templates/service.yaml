{{- if include "mnc.enabled" . }}
{{- /* A headless service that gives each pod a DNS name. The instances communicate through NATS. */}}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "mnc.fullname" . | quote }}
  labels: {{- include "mnc.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # keeps /status and /metrics reachable when a pod isn't ready
  selector: {{- include "mnc.selectorLabels" . | nindent 4 }}
  ports:
    - name: http
      port: 3000
      targetPort: http
{{- end }}
