{{/* What a storage node and a gateway need, in pods of their own or as parts of a `server`. */}}

{{/* Items of `env` for `rangedb.nodeArgs`. Kubernetes copies the first two labels from the machine to the pod. */}}
{{- define "rangedb.localityEnv" -}}
- {name: REGION, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}}}
- {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
- {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
{{- end }}

{{/* (values of a group): items of `args`, each after a line break. */}}
{{- define "rangedb.nodeArgs" -}}
{{- if not (pick (include "rangedb.merged" (list .settings) | fromJson) "locality" "storage_node.locality") }}
# One value for region and zone: either label may be missing, and a node refuses an empty value.
- --locality
- zone=$(REGION)/$(ZONE),rack=$(MACHINE)
{{- end }}
{{- if ne .engine "rocksdb" }}
- --engine
- {{ .engine }}
{{- end }}
{{- end }}

{{/* (root) */}}
{{- define "rangedb.etcdArgs" -}}
{{- if .Values.etcd.enabled -}}
- --etcd-listen
- 0.0.0.0:2379
- --etcd-advertise
- {{ include "rangedb.host" (list . "gateway") }}:2379
- --etcd-store
- {{ include "rangedb.literal" .Values.etcd.store }}
{{- end }}
{{- end }}

{{/* (root) */}}
{{- define "rangedb.clientPorts" -}}
- {name: grpc, containerPort: 8081}
- {name: http, containerPort: 8080}
{{- if .Values.etcd.enabled }}
- {name: etcd, containerPort: 2379}
{{- end }}
{{- end }}

{{/* (root): items of `env` for `rangedb-cli` in `kubectl exec`. A gateway's own certificate already permits everything. */}}
{{- define "rangedb.execEnv" -}}
{{- if ne .Values.tls.mode "none" -}}
- {name: RANGEDB_CERTS_DIR, value: /etc/rangedb/admin}
{{- end }}
{{- end }}

{{/* (root): the last item of a container's `env`, and a field after it. Kubernetes updates only the files of a secret. */}}
{{- define "rangedb.backupEnv" -}}
{{- with .Values.backup.envSecret }}
  - {name: AWS_KEYS_DIR, value: /etc/rangedb/s3}
envFrom: [{secretRef: {name: {{ quote . }}}}]
{{- end }}
{{- end }}

{{/* (root, component): empty unless its values mount /var/tmp, where an import keeps its temporary files. */}}
{{- define "rangedb.hasOwnScratch" -}}
{{- range (get (first .).Values (last .)).extraVolumeMounts }}
  {{- if eq (toString .mountPath | clean) "/var/tmp" }}true{{ end }}
{{- end }}
{{- end }}

{{/* (root, component): the items of `volumeMounts` and `volumes` of a pod that reaches backups and runs `rangedb-cli`. */}}
{{- define "rangedb.gatewayMounts" -}}
{{- $backup := (first .).Values.backup -}}
{{ include "rangedb.serverMounts" . }}
{{ include "rangedb.adminMount" (first .) }}
{{- if $backup.claim }}
- {name: backups, mountPath: /backups}
{{- end }}
{{- if $backup.envSecret }}
- {name: backup-env, mountPath: /etc/rangedb/s3, readOnly: true}
{{- end }}
{{- if $backup.keySecret }}
- {name: backup-key, mountPath: /etc/rangedb/backup, readOnly: true}
{{- end }}
{{- if not (include "rangedb.hasOwnScratch" .) }}
- {name: var-tmp, mountPath: /var/tmp}
{{- end }}
{{- end }}

{{- define "rangedb.gatewayVolumes" -}}
{{- $backup := (first .).Values.backup -}}
{{ include "rangedb.serverVolumes" . }}
{{ include "rangedb.adminVolume" (first .) }}
{{- with $backup.claim }}
- {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
{{- end }}
{{- with $backup.envSecret }}
- {name: backup-env, secret: {secretName: {{ quote . }}, defaultMode: 288}}
{{- end }}
{{- with $backup.keySecret }}
- {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 288}}
{{- end }}
{{- if not (include "rangedb.hasOwnScratch" .) }}
- {name: var-tmp, emptyDir: {}}
{{- end }}
{{- end }}
