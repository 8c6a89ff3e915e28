{{- define "rangedb.gateway" -}}
{{- $this := list . "gateway" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "rangedb.metadata" (append $this "gateway") | nindent 2 }}
spec:
  replicas: {{ .Values.gateway.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels:
      {{- include "rangedb.selector" $this | nindent 6 }}
  template:
    metadata:
      {{- include "rangedb.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "rangedb.serverPod" $this | nindent 6 }}
      containers:
        - {{ include "rangedb.server" $this | indent 10 | trim }}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- if .Values.etcd.enabled }}
            - {name: RANGEDB_ETCD_CREATE_STORE, value: "true"}
            {{- end }}
            {{- include "rangedb.execEnv" . | nindent 12 }}
          {{- include "rangedb.backupEnv" . | nindent 10 }}
          args:
            - --listen
            - 0.0.0.0:8081
            - --http-listen
            - 0.0.0.0:8080
            - --advertise
            - $(POD_IP):8081
            - --placement
            - {{ include "rangedb.members" . }}
            {{- include "rangedb.etcdArgs" . | nindent 12 }}
            {{- include "rangedb.securityArgs" $this | nindent 12 }}
          ports:
            {{- include "rangedb.clientPorts" . | nindent 12 }}
          volumeMounts:
            {{- include "rangedb.gatewayMounts" $this | nindent 12 }}
      volumes:
        {{- include "rangedb.gatewayVolumes" $this | nindent 8 }}
{{- end }}

{{- if not (or .Values.operator.enabled (include "rangedb.isSmall" .)) }}
{{ include "rangedb.gateway" . }}
{{- end }}
