{{- if include "mnc.enabled" . }}
{{- include "mnc.serviceAccount" (include "mnc.connector" . | fromYaml) }}
{{- end }}
