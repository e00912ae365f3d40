{{- if and (include "mnc.enabled" .) (.Values.monitoring).enabled }}
{{- $name := include "mnc.fullname" . }}
{{- /* Kubernetes cuts a pod's name after 58 characters, and adds five random ones. */}}
{{- $sinkPods := print (include "mnc.sink.fullname" .) "-" | trunc 58 }}
{{- $runbooks := .Values.monitoring.runbookUrl | default "docs/operations.md" }}
{{- $group := (.Files.Get "files/rules.yaml" | fromYaml).groups | first }}
{{- range $group.rules }}
  {{- $_ := set . "expr" (.expr | replace "<namespace>" $.Release.Namespace | replace "<name>" $name | replace "<sink pods>" $sinkPods) }}
  {{- $_ := set .annotations "runbook_url" (replace "docs/operations.md" $runbooks .annotations.runbook_url) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ quote $name }}
  labels: {{- include "mnc.monitoringLabels" . | nindent 4 }}
spec:
  groups:
    - name: {{ quote $name }}
      rules: {{- toYaml $group.rules | nindent 8 }}
{{- end }}
