apiVersion: v1
kind: Service
metadata:
  {{- include "rangedb.metadata" (list . "gateway" "gateway" (pick .Values.gateway.service "annotations")) | nindent 2 }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector:
    {{- include "rangedb.selector" (list . (include "rangedb.front" .)) | nindent 4 }}
  ports:
    - {name: grpc, port: 8081, targetPort: grpc}
    - {name: http, port: 8080, targetPort: http}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379, targetPort: etcd}
    {{- end }}
{{- $ports := dict "placement" (list 8281 8280) "storage" (list 8181 8180) "server" (list 8081 8080) }}
{{- range $component := without (include "rangedb.components" . | splitList " ") "gateway" }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "rangedb.metadata" (list $ $component $component) | nindent 2 }}
spec:
  clusterIP: None
  # A process becomes ready only after the others have reached it by its name.
  publishNotReadyAddresses: true
  selector:
    {{- include "rangedb.selector" (list $ $component) | nindent 4 }}
  ports:
    - {name: grpc, port: {{ get $ports $component | first }}}
    - {name: http, port: {{ get $ports $component | last }}}
    {{- if eq $component "server" }}
    - {name: peer, port: 8281}
    {{- end }}
{{- end }}
{{- range $component := include "rangedb.components" . | splitList " " }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "rangedb.metadata" (list $ $component $component) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "rangedb.selector" (list $ $component) | nindent 6 }}
{{- end }}
