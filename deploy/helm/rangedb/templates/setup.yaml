{{/* What the cluster stores itself: its replication factor and its backup schedule. Helm waits for this job. */}}
{{- $backup := .Values.backup }}
{{- $commands := dict "replication" (list "admin" "config" "set" "replication_factor" (toString .Values.replicationFactor)) }}
{{- if $backup.enabled }}
  {{- $schedule := list "admin" "backup" "schedule" ($backup.url | default "/backups" | replace "$" "$$") "--full" $backup.full }}
  {{- if $backup.log }}{{ $schedule = append $schedule "--log" }}{{ end }}
  {{- if $backup.keep }}{{ $schedule = concat $schedule (list "--keep" $backup.keep) }}{{ end }}
  {{- if $backup.keySecret }}{{ $schedule = concat $schedule (list "--key-file" "/etc/rangedb/backup/key") }}{{ end }}
  {{- /* From 0.5.0, a schedule keeps what is not given, but the values describe all of it. */}}
  {{- if semverCompare ">=0.5.0" (include "rangedb.release" .) }}
    {{- $schedule = append $schedule "--replace" }}
    {{- if not $backup.log }}{{ $schedule = append $schedule "--no-log" }}{{ end }}
    {{- if not $backup.keep }}{{ $schedule = append $schedule "--keep-all" }}{{ end }}
    {{- if and $backup.unencrypted (not $backup.keySecret) }}{{ $schedule = append $schedule "--unencrypted" }}{{ end }}
  {{- end }}
  {{- $_ := set $commands "backup" $schedule }}
{{- end }}
{{- if not .Values.maintenance }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "rangedb.metadata" (list . "setup" "setup" (dict "annotations" (set $hook "helm.sh/hook-weight" "2"))) | nindent 2 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      {{- include "rangedb.podMetadata" (list . "setup" "jobs") | nindent 6 }}
    spec:
      {{- include "rangedb.jobPod" (list . "jobs") | nindent 6 }}
      {{- include "rangedb.withoutRole" . | nindent 6 }}
      restartPolicy: OnFailure
      {{- include "rangedb.waitForGateway" . | nindent 6 }}
      containers:
        {{- range $name, $arguments := $commands }}
        - name: {{ $name }}
          {{- include "rangedb.jobContainer" (list $ (include "rangedb.image" $)) | nindent 10 }}
          command: [rangedb-cli, --timeout, 1m]
          args: {{ toJson $arguments }}
          env:
            {{- include "rangedb.adminEnv" $ | nindent 12 }}
          volumeMounts:
            {{- include "rangedb.adminMount" $ | nindent 12 }}
            {{- if $backup.keySecret }}
            - {name: backup-key, mountPath: /etc/rangedb/backup, readOnly: true}
            {{- end }}
        {{- end }}
      volumes:
        {{- include "rangedb.adminVolume" . | nindent 8 }}
        {{- with $backup.keySecret }}
        - {name: backup-key, secret: {secretName: {{ quote . }}, defaultMode: 288}}
        {{- end }}
{{- end }}
