{{- if and (include "mnc.enabled" .) (.Values.monitoring).enabled ((.Values.monitoring).dashboard).enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "mnc.fullname" . }}-grafana-dashboard
  labels: {{- include "mnc.merged" (list (include "mnc.labels" . | fromYaml) .Values.monitoring.dashboard.labels) | nindent 4 }}
data:
  {{- /* Grafana's sidecar writes all dashboards to one folder, under the names of their keys. */}}
  mnc.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
