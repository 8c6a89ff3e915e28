{{/*
Only for images before release 0.4.0, whose placement cannot create the user `admin`. A job does so with the first
admin key, which it reads from the volume of the first placement member.

The job fails if the user exists. So it runs only for a cluster without claims, or one whose installation has ended
before the job: a ConfigMap records that, and outlives the release like the claims.
*/}}
{{- define "rangedb.adminRecord" -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $hook := dict "helm.sh/hook" (index . 1) "helm.sh/hook-weight" "1" }}
  {{- include "rangedb.metadata" (list (first .) "setup" "admin" (dict "annotations" $hook)) | nindent 2 }}
data: {user: {{ last . }}}
{{- end }}

{{- if and .Values.bootstrap (include "rangedb.isOldImage" .) }}
{{- $name := printf "%s-admin" .Release.Name }}
{{- $isNew := true }}
{{- range $ordinal := until (int .Values.placement.replicas) }}
  {{- if lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-placement-%d" $.Release.Name $ordinal) }}
    {{- $isNew = false }}
  {{- end }}
{{- end }}
{{- $isPending := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" "user" "" | eq "pending" }}
{{- /* The job goes on after Helm's timeout. */}}
{{- $isDone := lookup "batch/v1" "Job" .Release.Namespace $name | dig "status" "succeeded" 0 }}
{{- if $isNew }}
---
{{ include "rangedb.adminRecord" (list . "pre-install,pre-upgrade" "pending") }}
{{- end }}
{{- if and (ne .Values.tls.mode "none") (or $isNew $isPending) }}
---
{{ include "rangedb.adminRecord" (list . "post-install,post-upgrade" "created") }}
{{- if or $isNew (not $isDone) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- /* Afterwards its pod must go, because it keeps the claim from being deleted. */}}
  {{- $hook := dict "helm.sh/hook" "post-install,post-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
  {{- include "rangedb.metadata" (list . "setup" "admin" (dict "annotations" $hook)) | nindent 2 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      {{- include "rangedb.podMetadata" (list . "setup" "jobs") | nindent 6 }}
    spec:
      {{- include "rangedb.pod" (list . "jobs") | nindent 6 }}
      {{- include "rangedb.machines" (omit .Values.placement "affinity") | indent 6 }}
      {{- include "rangedb.withoutRole" . | nindent 6 }}
      restartPolicy: OnFailure
      # Only pods on one machine can share a volume.
      affinity:
        {{- with (.Values.placement.affinity).nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {statefulset.kubernetes.io/pod-name: {{ .Release.Name }}-placement-0}}
      {{- include "rangedb.waitForGateway" . | nindent 6 }}
      containers:
        - name: create-user
          {{- include "rangedb.jobContainer" (list . (include "rangedb.image" .)) | nindent 10 }}
          command: [rangedb-cli, --timeout, 1m, auth, user, create, admin, --role, admin, --no-password]
          env:
            {{- include "rangedb.adminEnv" . | nindent 12 }}
            - {name: RANGEDB_API_KEY_FILE, value: /data/{{ .Values.placement.folder | default "placement" }}/first-admin-key}
          volumeMounts:
            {{- include "rangedb.adminMount" . | nindent 12 }}
            - {name: data, mountPath: /data, readOnly: true}
      volumes:
        {{- include "rangedb.adminVolume" . | nindent 8 }}
        - {name: data, persistentVolumeClaim: {claimName: data-{{ .Release.Name }}-placement-0}}
{{- end }}
{{- end }}
{{- end }}
