{{- define "rangedb.gateway" -}}
{{- $this := list . "gateway" }}
{{- $backup := .Values.backup -}}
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
            {{- if ne .Values.tls.mode "none" }}
            # For `rangedb-cli` in `kubectl exec`. The gateway's own certificate already permits everything.
            - {name: RANGEDB_CERTS_DIR, value: /etc/rangedb/admin}
            {{- end }}
          {{- with $backup.envSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          args:
            - --listen
            - 0.0.0.0:8081
            - --http-listen
            - 0.0.0.0:8080
            - --advertise
            - $(POD_IP):8081
            - --placement
            - {{ include "rangedb.members" . }}
            {{- if .Values.etcd.enabled }}
            - --etcd-listen
            - 0.0.0.0:2379
            - --etcd-advertise
            - {{ include "rangedb.host" $this }}:2379
            - --etcd-store
            - {{ include "rangedb.literal" .Values.etcd.store }}
            {{- end }}
            {{- include "rangedb.securityArgs" $this | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 8081}
            - {name: http, containerPort: 8080}
            {{- if .Values.etcd.enabled }}
            - {name: etcd, containerPort: 2379}
            {{- end }}
          volumeMounts:
            {{- include "rangedb.serverMounts" $this | nindent 12 }}
            {{- include "rangedb.adminMount" . | nindent 12 }}
            {{- if $backup.claim }}
            - {name: backups, mountPath: /backups}
            {{- end }}
            {{- if $backup.keySecret }}
            - {name: backup-key, mountPath: /etc/rangedb/backup, readOnly: true}
            {{- end }}
      volumes:
        {{- include "rangedb.serverVolumes" $this | nindent 8 }}
        {{- include "rangedb.adminVolume" . | nindent 8 }}
        {{- with $backup.claim }}
        - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
        {{- end }}
        {{- with $backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
{{- end }}

{{- if not .Values.operator.enabled }}
{{ include "rangedb.gateway" . }}
{{- end }}
