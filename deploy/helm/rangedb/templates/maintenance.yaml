{{/* Pods that have the volume, keys and backups of a stopped one, for commands that work on a data folder. */}}
{{- range $component := include "rangedb.components" . | splitList " " }}
{{- $this := list $ $component }}
{{- $own := get $.Values $component }}
{{- range $pod := include "rangedb.inMaintenance" $this | fromJsonArray }}
{{- $metadata := dict "name" (printf "%s-maintenance" $pod) "labels" $own.podLabels "annotations" $own.podAnnotations }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "rangedb.metadata" (list $ "maintenance" "" $metadata) | nindent 2 }}
spec:
  {{- include "rangedb.pod" $this | nindent 2 }}
  {{- include "rangedb.machines" $own | indent 2 }}
  {{- include "rangedb.withoutRole" $ | nindent 2 }}
  terminationGracePeriodSeconds: 1
  containers:
    - name: maintenance
      {{- include "rangedb.container" (append $this (include "rangedb.image" $)) | nindent 6 }}
      # The image has no `sleep`. This waits for a server in this pod, where none runs.
      command: [rangedb-cli, --timeout, 24h, health, --wait]
      env:
        {{- if ne $.Values.tls.mode "none" }}
        - {name: RANGEDB_CERTS_DIR, value: /etc/rangedb/certs}
        {{- end }}
        {{- range $own.extraEnv }}
        - {{ include "rangedb.variable" . }}
        {{- end }}
      {{- include "rangedb.backupEnv" $ | nindent 6 }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- include "rangedb.gatewayMounts" $this | nindent 8 }}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data-{{ $pod }}}}
    {{- include "rangedb.gatewayVolumes" $this | nindent 4 }}
{{- end }}
{{- end }}
