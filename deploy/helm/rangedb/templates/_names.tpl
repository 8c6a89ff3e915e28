{{/* Names, labels, addresses and sizes. A template with several arguments takes a list whose first item is the root. */}}

{{/*
(root): the name of the cluster, with which the names of all objects begin. An alias of the chart is no part of it, because
claims are found by their names. The longest name of a job or pod leaves it 36 characters.
*/}}
{{- define "rangedb.name" -}}
{{- $name := .Values.fullnameOverride | default (list .Release.Name .Values.nameOverride | compact | join "-") }}
{{- if gt (len $name) 36 }}{{ trunc 27 $name | trimAll "-" }}-{{ sha256sum $name | trunc 8 }}{{ else }}{{ $name }}{{ end }}
{{- end }}

{{/* (root): tells this use of the chart from others in the namespace, also within one release. */}}
{{- define "rangedb.owner" -}}
{{ .Release.Name }}/{{ dir .Template.BasePath }}
{{- end }}

{{/* (maps): a JSON object with the entries of all. A later entry replaces an earlier one, and null removes it. */}}
{{- define "rangedb.merged" -}}
{{- $merged := dict }}
{{- range $entries := . }}
  {{- range $name, $value := $entries }}
    {{- if kindIs "invalid" $value }}{{ $_ := unset $merged $name }}{{ else }}{{ $_ := set $merged $name $value }}{{ end }}
  {{- end }}
{{- end }}
{{- toJson $merged }}
{{- end }}

{{/* (maps): the same with text as values, because `--set` makes numbers and booleans of what looks like one. */}}
{{- define "rangedb.texts" -}}
{{- $texts := include "rangedb.merged" . | fromJson }}
{{- range $name, $value := $texts }}
  {{- if not (kindIs "string" $value) }}{{ $_ := set $texts $name (toJson $value) }}{{ end }}
{{- end }}
{{- toJson $texts }}
{{- end }}

{{- define "rangedb.tag" -}}
{{ (include "rangedb.texts" (list .Values.image) | fromJson).tag | default .Chart.AppVersion }}
{{- end }}

{{- define "rangedb.image" -}}
{{ .Values.image.repository }}:{{ include "rangedb.tag" . }}
{{- end }}

{{/* The release of RangeDB that the image holds. */}}
{{- define "rangedb.release" -}}
{{ regexFind `^v?\d+\.\d+\.\d+` (include "rangedb.tag" .) | trimPrefix "v" | default .Chart.AppVersion }}
{{- end }}

{{/* (root): empty unless placement creates the user `admin`. */}}
{{- define "rangedb.hasFirstAdmin" -}}
{{ if and .Values.bootstrap (ne .Values.tls.mode "none") }}true{{ end }}
{{- end }}

{{/* (root): empty unless the form is small. */}}
{{- define "rangedb.isSmall" -}}
{{ if eq .Values.form "small" }}true{{ end }}
{{- end }}

{{/* (root): the components that run servers, separated by spaces. */}}
{{- define "rangedb.components" -}}
{{ if include "rangedb.isSmall" . }}server{{ else }}placement storage gateway{{ end }}
{{- end }}

{{/* (root): the component behind the service NAME-gateway. */}}
{{- define "rangedb.front" -}}
{{ include "rangedb.components" . | splitList " " | last }}
{{- end }}

{{/* (root, component): those of its pods that `maintenance` names, as a JSON list. */}}
{{- define "rangedb.inMaintenance" -}}
{{- $pods := list }}
{{- range (first .).Values.maintenance }}
  {{- if eq (regexReplaceAll `\d+$` . "") (printf "%s-%s-" (include "rangedb.name" (first $)) (last $)) }}{{ $pods = append $pods . }}{{ end }}
{{- end }}
{{- toJson $pods }}
{{- end }}

{{/* (root, component) */}}
{{- define "rangedb.selector" -}}
app.kubernetes.io/name: rangedb
app.kubernetes.io/instance: {{ include "rangedb.name" (first .) | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* (root, component) */}}
{{- define "rangedb.labels" -}}
{{ include "rangedb.selector" . }}
app.kubernetes.io/version: {{ include "rangedb.release" (first .) | quote }}
{{- end }}

{{/* (root, component, end of the name, optionally a dict of `name`, `labels`, `annotations`): the content of `metadata`. */}}
{{- define "rangedb.metadata" -}}
{{- $root := first . }}
{{- $own := index (append . dict) 3 -}}
name: {{ $own.name | default (list (include "rangedb.name" $root) (index . 2) | compact | join "-") | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "rangedb.labels" (slice . 0 2) | nindent 2 }}
  {{- with include "rangedb.texts" (list $root.Values.commonLabels $own.labels) | fromJson }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with include "rangedb.texts" (list $root.Values.commonAnnotations $own.annotations) | fromJson }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* (root): the service account of the pods that need no role, or nothing. */}}
{{- define "rangedb.serviceAccount" -}}
{{- with .Values.serviceAccount }}{{ .name | default (empty .create | ternary "" (include "rangedb.name" $)) }}{{ end }}
{{- end }}

{{/* (root, component): the full name of its service. */}}
{{- define "rangedb.host" -}}
{{- $root := first . -}}
{{ include "rangedb.name" $root }}-{{ last . }}.{{ $root.Release.Namespace }}.svc.{{ $root.Values.clusterDomain }}
{{- end }}

{{/* The addresses of all placement members, separated by commas. */}}
{{- define "rangedb.members" -}}
{{- range $ordinal := until (int .Values.placement.replicas) }}
{{- if $ordinal }},{{ end }}{{ include "rangedb.name" $ }}-placement-{{ $ordinal }}.{{ include "rangedb.host" (list $ "placement") }}:8281
{{- end }}
{{- end }}

{{/* (root, component): the names in its certificate, as a JSON list. */}}
{{- define "rangedb.certifiedHosts" -}}
{{- $root := first . }}
{{- $hosts := list (printf "*.%s" (include "rangedb.host" .)) (include "rangedb.host" .) }}
{{- if eq (last .) "gateway" }}{{ $hosts = list }}{{ end }}
{{- if eq (last .) (include "rangedb.front" $root) }}
  {{- $name := printf "%s-gateway" (include "rangedb.name" $root) }}
  {{- $qualified := printf "%s.%s" $name $root.Release.Namespace }}
  {{- $hosts = concat $hosts (list (include "rangedb.host" (list $root "gateway")) (printf "%s.svc" $qualified) $qualified $name) ($root.Values.tls.hosts | default list) }}
{{- end }}
{{- concat $hosts (list "localhost" "127.0.0.1") | uniq | toJson }}
{{- end }}

{{/* (component): the name of its process. */}}
{{- define "rangedb.kind" -}}
{{ eq . "storage" | ternary "storage-node" . }}
{{- end }}

{{/* (component): the kinds in its certificate, separated by commas. */}}
{{- define "rangedb.certifiedKinds" -}}
{{ eq . "server" | ternary "placement,storage-node,gateway" (include "rangedb.kind" .) }}
{{- end }}

{{/* (root): an SELinux level with two of the 1,024 categories, the same for all releases of a namespace. */}}
{{- define "rangedb.seLinuxLevel" -}}
{{- $hash := sha256sum .Release.Namespace | adler32sum | int64 -}}
s0:c{{ mod $hash 512 }},c{{ add 512 (mod (div $hash 65536) 512) }}
{{- end }}

{{/* (quantity of Kubernetes): its number, for `float64`. The API server returns 1.1Gi as 1181116006400m. */}}
{{- define "rangedb.number" -}}
{{- $binary := dict "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 }}
{{- $units := merge (dict "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15) $binary }}
{{- $unit := toString . | regexFind `[A-Za-z]+$` }}
{{- mulf (toString . | trimSuffix $unit) (get $units $unit | default 1) }}
{{- end }}

{{/* (quantity of Kubernetes): its whole bytes. */}}
{{- define "rangedb.bytes" -}}
{{ include "rangedb.number" . | ceil | int64 }}
{{- end }}

{{/* (text): an argument or variable of a container, in which Kubernetes expands nothing. */}}
{{- define "rangedb.literal" -}}
{{ replace "$" "$$" . | quote }}
{{- end }}
