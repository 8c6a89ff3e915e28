{{- define "rangedb.node" -}}
{{- $this := list . "storage" -}}
{{ include "rangedb.statefulSet" $this }}
  template:
    metadata:
      {{- include "rangedb.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "rangedb.serverPod" $this | nindent 6 }}
      containers:
        - {{ include "rangedb.server" $this | indent 10 | trim }}
            {{- include "rangedb.localityEnv" . | nindent 12 }}
          args:
            - --data-dir
            - /data/storage-node
            - --listen
            - 0.0.0.0:8181
            - --http-listen
            - 0.0.0.0:8180
            - --advertise
            - $(POD_NAME).{{ include "rangedb.host" $this }}:8181
            - --placement
            - {{ include "rangedb.members" . }}
            {{- include "rangedb.nodeArgs" .Values.storage | indent 12 }}
            {{- include "rangedb.securityArgs" $this | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 8181}
            - {name: http, containerPort: 8180}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "rangedb.serverMounts" $this | nindent 12 }}
      {{- with include "rangedb.serverVolumes" $this }}
      volumes:
        {{- nindent 8 . }}
      {{- end }}
{{- end }}

{{- if not (or .Values.operator.enabled (include "rangedb.isSmall" .)) }}
{{ include "rangedb.node" . }}
{{- end }}
