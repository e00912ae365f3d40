{{/* Rejects the values that can't work, where the schema can't do that or can't name the remedy. */}}
{{- define "mnc.check" -}}
{{- /* A Service's name is an RFC 1035 label, and a pod's revision label adds 11 characters. */}}
{{- $name := include "mnc.fullname" . }}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) }}
  {{- fail (printf "the name %q yields no valid Service or pod; set fullnameOverride to at most 52 lower-case letters, digits and hyphens, beginning with a letter" $name) }}
{{- end }}

{{- if and .Values.config (hasKey (include "mnc.settings" .Values | fromJson) "MNC_CONFIG") }}
  {{- fail "config and MNC_CONFIG are both set, but mnc reads only one TOML file; remove one of them" }}
{{- end }}

{{- $replicas := int .Values.replicas }}
{{- $size := include "mnc.setting" (list . "RAFT_CLUSTER_SIZE" 3) | int }}
{{- $majority := div $size 2 | add1 }}
{{- if and $replicas (lt $replicas (int $majority)) }}
  {{- fail (printf "replicas is %d, but a majority of RAFT_CLUSTER_SIZE=%d is %d; set replicas to %d, or settings.RAFT_CLUSTER_SIZE to %d" $replicas $size $majority $size $replicas) }}
{{- end }}

{{- $timeout := include "mnc.setting" (list . "SHUTDOWN_TIMEOUT_S" 20) }}
{{- $grace := .Values.terminationGracePeriodSeconds }}
{{- if and $timeout (not (kindIs "invalid" $grace)) (ge (float64 $timeout) (float64 $grace)) }}
  {{- fail (printf "terminationGracePeriodSeconds is %v, so Kubernetes would kill mnc before SHUTDOWN_TIMEOUT_S=%s has passed; raise it to %d, or lower settings.SHUTDOWN_TIMEOUT_S" $grace $timeout (float64 $timeout | ceil | add 5)) }}
{{- end }}

{{- /*
Protects a running release. Otherwise the chart renders without collections, as linters and the
tests of parent charts expect, and the notes and mnc's log name the missing setting.
*/}}
{{- if and $replicas (include "mnc.watchesNothing" .) }}
  {{- with ((lookup "v1" "ConfigMap" .Release.Namespace $name).data).MONGO_WATCH_COLLECTIONS }}
    {{- fail (printf "the release watches %s, but the new values name no collection; set settings.MONGO_WATCH_COLLECTIONS" .) }}
  {{- end }}
{{- end }}
{{- end }}
