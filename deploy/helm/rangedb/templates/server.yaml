{{/*
The small form. All pods have one command line. The first three are the founders however many pods there are, so scaling
restarts none.
*/}}
{{- if include "rangedb.isSmall" . }}
{{- $this := list . "server" }}
{{- $host := include "rangedb.host" $this }}
{{- $founders := list }}
{{- range $ordinal := until 3 }}
  {{- $founders = append $founders (printf "%s-server-%d.%s:8281" (include "rangedb.name" $) $ordinal $host) }}
{{- end }}
{{ include "rangedb.statefulSet" $this }}
  template:
    metadata:
      {{- include "rangedb.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "rangedb.serverPod" $this | nindent 6 }}
      containers:
        - {{ include "rangedb.server" $this | indent 10 | trim }}
            {{- include "rangedb.localityEnv" . | nindent 12 }}
            {{- if include "rangedb.hasFirstAdmin" . }}
            - {name: RANGEDB_PLACEMENT__FIRST_ADMIN, value: admin}
            {{- end }}
            {{- include "rangedb.execEnv" . | nindent 12 }}
          {{- include "rangedb.backupEnv" . | nindent 10 }}
          args:
            - --cluster-init
            - --peers
            - {{ join "," $founders }}
            - --peer-address
            - $(POD_NAME).{{ $host }}:8281
            - --peer-listen
            - 0.0.0.0:8281
            - --client-address
            - 0.0.0.0:8081
            - --http-listen
            - 0.0.0.0:8080
            - --data-dir
            - /data/server
            {{- include "rangedb.nodeArgs" .Values.server | indent 12 }}
            {{- include "rangedb.etcdArgs" . | nindent 12 }}
            {{- include "rangedb.securityArgs" $this | nindent 12 }}
          ports:
            {{- include "rangedb.clientPorts" . | nindent 12 }}
            - {name: peer, containerPort: 8281}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "rangedb.gatewayMounts" $this | nindent 12 }}
      volumes:
        {{- include "rangedb.gatewayVolumes" $this | nindent 8 }}
{{- end }}
