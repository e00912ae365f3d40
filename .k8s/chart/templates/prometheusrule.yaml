{{- if and (include "mnc.enabled" .) (.Values.monitoring).enabled }}
{{- $connector := include "mnc.connector" . | fromYaml }}
{{- /* Kubernetes cuts a pod's name after 58 characters, and adds five random ones. */}}
{{- $sinkPods := print (include "mnc.sink.fullname" .) "-" | trunc 58 }}
{{- $runbooks := .Values.monitoring.runbookUrl | default "docs/runbooks.md" }}
{{- /* A workload that the values have stopped isn't an outage. */}}
{{- $isStopped := dict
  "MncAllInstancesDown" (eq (toString .Values.replicas) "0")
  "MncPostgresAllSinksDown" (eq (toString (.Values.postgresSink).replicas) "0")
}}
{{- $rules := list }}
{{- range ((.Files.Get "files/rules.yaml" | fromYaml).groups | first).rules }}
  {{- $_ := set . "expr" (.expr | replace "<namespace>" $.Release.Namespace | replace "<name>" $connector.name | replace "<sink pods>" $sinkPods) }}
  {{- $_ := set .annotations "runbook_url" (replace "docs/runbooks.md" $runbooks .annotations.runbook_url) }}
  {{- $lacksSink := and (hasPrefix "MncPostgres" .alert) (not ($.Values.postgresSink).enabled) }}
  {{- if not (or $lacksSink (get $isStopped .alert)) }}{{ $rules = append $rules . }}{{ end }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- include "mnc.metadata" (list $connector $connector.name .Values.monitoring.labels) | nindent 2 }}
spec:
  groups:
    - name: {{ quote $connector.name }}
      rules: {{- toYaml $rules | nindent 8 }}
{{- end }}
