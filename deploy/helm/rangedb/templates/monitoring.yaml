{{/* The files of deploy/monitoring. They need the label `cluster`, and job names that begin with `rangedb`. */}}
{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
{{- range $component := include "rangedb.components" . | splitList " " }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "rangedb.metadata" (list $ $component $component (pick $monitoring "labels")) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "rangedb.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      {{- if ne $.Values.tls.mode "none" }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ include "rangedb.name" $ }}-{{ $component }}-tls, key: ca.crt}}
        serverName: {{ include "rangedb.host" (list $ $component) }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: rangedb-{{ include "rangedb.kind" $component }}}
        - {action: replace, targetLabel: cluster, replacement: {{ $.Release.Namespace }}/{{ include "rangedb.name" $ }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- end }}
{{- if $monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "rangedb.metadata" (list . "monitoring" "alerts" (pick $monitoring "labels")) | nindent 2 }}
spec:
  {{- .Files.Get "monitoring/alerts.yml" | required "the chart lacks monitoring/alerts.yml" | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "rangedb.metadata" (list . "monitoring" "dashboards" (dict "labels" (dict "grafana_dashboard" "1"))) | nindent 2 }}
data:
  {{- range $path, $_ := .Files.Glob "monitoring/dashboards/*.json" }}
  rangedb-{{ base $path }}: {{ $.Files.Get $path | fromJson | toJson | quote }}
  {{- end }}
{{- end }}
