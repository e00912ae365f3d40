{{- if include "mnc.enabled" . }}
{{- $connector := include "mnc.connector" . | fromYaml }}
{{- include "mnc.networkPolicy" $connector }}
{{- /*
As a dependency, an earlier chart created pods without the label mnc/connector. In a namespace that
denies all other traffic, they would lose MongoDB and NATS before the rollout has replaced them, and
the first new pod would never find a majority. This policy selects those pods by their names.
*/}}
{{- if and (.Values.networkPolicy).enabled (not .Chart.IsRoot) (eq $connector.name .Release.Name) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $connector.name }}-mnc-upgrade
  labels: {{- toYaml $connector.labels | nindent 4 }}
spec:
  podSelector:
    matchExpressions:
      - key: statefulset.kubernetes.io/pod-name
        operator: In
        values:
          {{- range until (max .Values.replicas 1 | int) }}
          - {{ $connector.name }}-{{ . }}
          {{- end }}
  {{- include "mnc.networkPolicyRules" $connector | nindent 2 }}
{{- end }}
{{- end }}
