{{/*
Begins every template, and is true unless the chart is disabled.

`helm upgrade --reuse-values` takes the defaults from the installed chart, so the values that were
added since then are missing, and this helper adds them to .Values. But a default that the user has
removed with null is missing too, and must stay so. So maps are merged only if `defaultsVersion`
shows that the defaults are those of an earlier chart, and only the maps which that chart lacked.
*/}}
{{- define "mnc.enabled" -}}
{{- $defaults := include "mnc.defaults" . | fromYaml }}
{{- $sink := .Values.postgresSink | default dict }}
{{- range $name, $default := $defaults.postgresSink }}
  {{- if not (hasKey $sink $name) }}{{ $_ := set $sink $name $default }}{{ end }}
{{- end }}
{{- $_ := set .Values "postgresSink" $sink }}
{{- if not .Values.defaultsVersion }}
  {{- $_ := unset $defaults.postgresSink "resources" }}
  {{- include "mnc.addMissing" (list .Values (omit $defaults "settings" "installSettings" "replicas" "resources" "storage" "egress")) }}
{{- end }}
{{- if ne (toString .Values.enabled) "false" }}true{{ end }}
{{- end }}

{{/* The default values. Helm doesn't let templates read values.yaml, so this is a generated copy. */}}
{{- define "mnc.defaults" -}}
{{ .Files.Get "files/defaults.yaml" }}
{{- end }}

{{/* Takes (list VALUES DEFAULTS), and adds the missing values at every level. A null stays. */}}
{{- define "mnc.addMissing" -}}
{{- $values := first . }}
{{- range $name, $default := last . }}
  {{- $value := index $values $name }}
  {{- if not (hasKey $values $name) }}
    {{- $_ := set $values $name $default }}
  {{- else if and (kindIs "map" $value) (kindIs "map" $default) }}
    {{- include "mnc.addMissing" (list $value $default) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* Takes a list of maps, and merges their top levels. A later map takes precedence, and null removes. */}}
{{- define "mnc.merged" -}}
{{- $merged := dict }}
{{- range . }}
  {{- range $name, $value := . }}
    {{- $_ := set $merged $name $value }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $merged $name }}{{ end }}
  {{- end }}
{{- end }}
{{- toYaml $merged }}
{{- end }}

{{/* A security context, without the fields that the user has removed with null or "". */}}
{{- define "mnc.securityContext" -}}
{{- $context := dict }}
{{- range $field, $value := . }}
  {{- if not (has $value (list nil "")) }}{{ $_ := set $context $field $value }}{{ end }}
{{- end }}
{{- toYaml $context }}
{{- end }}

{{/* Turns a map of settings into texts, without nulls. Helm itself would print 10000000 as 1e+07. */}}
{{- define "mnc.variables" -}}
{{- $texts := dict }}
{{- range $name, $value := . }}
  {{- if not (kindIs "invalid" $value) }}
    {{- $_ := set $texts $name (kindIs "string" $value | ternary $value (toJson $value)) }}
  {{- end }}
{{- end }}
{{- toJson $texts }}
{{- end }}
