{{/*
Where mnc's settings come from. mnc prefers a variable to its TOML file, so the chart omits each of
its own variables that would override the file.
*/}}

{{/*
The top-level settings of `config`, by the names of their variables. Each value is the rest of its
line. Helm's fromToml would do, but older versions of Helm lack it and would reject the whole chart.
*/}}
{{- define "mnc.fileSettings" -}}
{{- $strings := `(?s:""".*?"""|'''.*?''')|("(?:[^"\\\n]|\\.)*"|'[^'\n]*')|#.*` }}
{{- /* Drop the comments and the multi-line strings, in which a line can look like a key. */}}
{{- $text := regexReplaceAll $strings (.Values.config | default "") "${1}" }}
{{- $topLevel := regexSplit `(?m)^[ \t\x{FEFF}]*\[\[\s*["']?collections["']?\s*\]\]` $text 2 | first }}
{{- $found := dict }}
{{- range regexFindAll `(?m)^[ \t\x{FEFF}]*["']?\w+["']?[ \t]*=.*` $topLevel -1 }}
  {{- $_ := set $found (regexFind `\w+` . | upper) (regexReplaceAll `^[^=]*=` . "" | trim) }}
{{- end }}
{{- toYaml $found }}
{{- end }}

{{/* True if MNC_CONFIG names a file that the user mounts, and that the chart can't read. */}}
{{- define "mnc.hasOwnFile" -}}
{{- if (.Values.settings).MNC_CONFIG }}true{{ end }}
{{- range .Values.env }}{{ if eq .name "MNC_CONFIG" }}true{{ end }}{{ end }}
{{- end }}

{{/* `settings`, without the defaults that could override the TOML file. */}}
{{- define "mnc.settings" -}}
{{- $defaults := (include "mnc.defaults" . | fromYaml).settings }}
{{- $file := include "mnc.fileSettings" . | fromYaml }}
{{- $settings := dict }}
{{- range $name, $value := include "mnc.variables" .Values.settings | fromJson }}
  {{- $isDefault := eq $value (index $defaults $name | toString) }}
  {{- if not (and $isDefault (or (hasKey $file $name) (include "mnc.hasOwnFile" $))) }}
    {{- $_ := set $settings $name $value }}
  {{- end }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{/*
The `installSettings` that neither `settings` nor the TOML file replace.

`helm template`, which Argo CD uses, takes every upgrade for an installation. So the maximum age
becomes the setting that can't delete the events of an existing stream.
*/}}
{{- define "mnc.installSettings" -}}
{{- $defaults := (include "mnc.defaults" . | fromYaml).installSettings }}
{{- $file := include "mnc.fileSettings" . | fromYaml }}
{{- $given := include "mnc.settings" . | fromJson }}
{{- $settings := dict }}
{{- range $name, $value := include "mnc.variables" .Values.installSettings | fromJson }}
  {{- $variable := eq $name "NATS_STREAM_MAX_AGE" | ternary "NATS_NEW_STREAM_MAX_AGE" $name }}
  {{- $isDefault := eq $value (index $defaults $name | toString) }}
  {{- if not (or (pick $given $name $variable) (pick $file $name $variable) (and $isDefault (include "mnc.hasOwnFile" $))) }}
    {{- $_ := set $settings $variable $value }}
  {{- end }}
{{- end }}
{{- toJson $settings }}
{{- end }}

{{/* Rejects the combinations of values that the schema can't. */}}
{{- define "mnc.checkSettings" -}}
{{- $file := include "mnc.fileSettings" . | fromYaml }}
{{- if and .Values.config (include "mnc.hasOwnFile" .) }}
  {{- fail "config and MNC_CONFIG are both set, but mnc reads only one TOML file; remove one of them" }}
{{- end }}
{{- range $name, $_ := pick $file "HTTP_PORT" "RAFT_LOG_PATH" "RAFT_NODE_NAME" }}
  {{- fail (printf "config sets %s, which the chart fixes; remove that line" (lower $name)) }}
{{- end }}
{{- $mayBeElsewhere := or (include "mnc.hasOwnFile" .) .Values.env .Values.envFrom }}
{{- if not (or (.Values.settings).MONGO_WATCH_COLLECTIONS (hasKey $file "MONGO_WATCH_COLLECTIONS") $mayBeElsewhere) }}
  {{- fail "no collection is watched; set settings.MONGO_WATCH_COLLECTIONS, or mongo_watch_collections in config" }}
{{- end }}
{{- end }}

{{/*
The stream of mnc, if the values or the file name it. It is "?" if the chart can't know the name,
because that comes from a Secret, a placeholder or a file that the user mounts.
*/}}
{{- define "mnc.stream" -}}
{{- $stream := include "mnc.hasOwnFile" . | empty | ternary "" "?" }}
{{- range pick (include "mnc.fileSettings" . | fromYaml) "NATS_STREAM_NAME" }}
  {{- $stream = regexMatch `^["'][^$\\]+["']$` . | ternary (trimAll `"'` .) "?" }}
{{- end }}
{{- $stream = (include "mnc.settings" . | fromJson).NATS_STREAM_NAME | default $stream }}
{{- range .Values.env }}
  {{- if eq .name "NATS_STREAM_NAME" }}{{ $stream = .value | default "?" }}{{ end }}
{{- end }}
{{- $stream }}
{{- end }}

{{/* The sink's variables: its `settings`, and the stream of mnc unless they name another. */}}
{{- define "mnc.sink.settings" -}}
{{- $settings := include "mnc.variables" .Values.postgresSink.settings | fromJson }}
{{- $stream := include "mnc.stream" . }}
{{- if and $stream (not $settings.NATS_STREAM_NAME) }}
  {{- if eq $stream "?" }}
    {{- fail "the chart can't tell which stream mnc writes to; set postgresSink.settings.NATS_STREAM_NAME" }}
  {{- end }}
  {{- $_ := set $settings "NATS_STREAM_NAME" $stream }}
{{- end }}
{{- toJson $settings }}
{{- end }}
