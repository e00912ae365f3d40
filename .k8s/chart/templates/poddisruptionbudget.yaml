{{- if include "mnc.enabled" . }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "mnc.fullname" . | quote }}
  labels: {{- include "mnc.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1 # Raft needs a majority
  # No pod is ready while MongoDB or NATS is down, and that shouldn't block a node drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "mnc.selectorLabels" . | nindent 6 }}
{{- end }}
