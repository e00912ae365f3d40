{{- if and (include "mnc.enabled" .) (.Values.monitoring).enabled }}
{{- $name := include "mnc.fullname" . }}
{{- $runbooks := .Values.monitoring.runbookUrl | default "docs/operations.md" }}
{{- $group := (.Files.Get "files/rules.yaml" | fromYaml).groups | first }}
{{- range $group.rules }}
  {{- $_ := set . "expr" (regexReplaceAll `(pod=~"|deployment=")mnc-` .expr (printf "${1}%s-" $name)) }}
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
