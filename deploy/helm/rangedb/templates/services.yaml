apiVersion: v1
kind: Service
metadata:
  {{- include "rangedb.metadata" (list . "gateway" "gateway" (pick .Values.gateway.service "annotations")) | nindent 2 }}
spec:
  type: {{ .Values.gateway.service.type }}
  selector:
    {{- include "rangedb.selector" (list . "gateway") | nindent 4 }}
  ports:
    - {name: grpc, port: 8081, targetPort: grpc}
    - {name: http, port: 8080, targetPort: http}
    {{- if .Values.etcd.enabled }}
    - {name: etcd, port: 2379, targetPort: etcd}
    {{- end }}
{{- range $component, $port := dict "placement" 8280 "storage" 8180 }}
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
    - {name: grpc, port: {{ add1 $port }}}
    - {name: http, port: {{ $port }}}
{{- end }}
{{- range $component := list "placement" "storage" "gateway" }}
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
