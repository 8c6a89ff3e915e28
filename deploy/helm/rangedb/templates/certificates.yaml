{{/*
The certificates of servers and of the user `admin`. A job signs them and fills the secrets: at the installation, when
their names change, and every month. Running processes read the new files by themselves.
*/}}
{{- define "rangedb.certificatesJob" -}}
backoffLimit: 6
template:
  metadata:
    {{- include "rangedb.podMetadata" (list . "certificates" "jobs") | nindent 4 }}
  spec:
    {{- include "rangedb.jobPod" (list . "jobs") | nindent 4 }}
    serviceAccountName: {{ include "rangedb.name" . }}-certificates
    restartPolicy: Never
    initContainers:
      {{- range $component := append (include "rangedb.components" . | splitList " ") "admin" }}
      - name: {{ $component }}
        {{- include "rangedb.jobContainer" (list $ (include "rangedb.image" $)) | nindent 8 }}
        {{- if eq $component "admin" }}
        command: [rangedb-cli, cert, create-client, --certs-dir, /authority, --out, /signed/admin, admin]
        {{- else }}
        command: [rangedb-cli, cert, create-node, --certs-dir, /authority, --out, /signed/{{ $component }}]
        args: {{ include "rangedb.certifiedHosts" (list $ $component) | fromJsonArray | concat (list "--kind" (include "rangedb.certifiedKinds" $component)) | toJson }}
        {{- end }}
        volumeMounts:
          - {name: authority, mountPath: /authority, readOnly: true}
          - {name: signed, mountPath: /signed}
      {{- end }}
    containers:
      - name: store
        {{- include "rangedb.jobContainer" (list . (include "rangedb.image" .)) | nindent 8 }}
        command: [rangedb-cli, cert, store]
        args:
          {{- range append (include "rangedb.components" . | splitList " ") "admin" }}
          - {{ include "rangedb.name" $ }}-{{ . }}-tls=/signed/{{ . }}
          {{- end }}
        volumeMounts: [{name: signed, mountPath: /signed}]
    volumes:
      - {name: authority, secret: {secretName: {{ include "rangedb.name" . }}-authority, defaultMode: 288}}
      - {name: signed, emptyDir: {medium: Memory}}
{{- end }}

{{- if eq .Values.tls.mode "chart" }}
{{- $name := printf "%s-certificates" (include "rangedb.name" .) }}
{{- $metadata := include "rangedb.metadata" (list . "certificates" "certificates") | nindent 2 }}
{{- $job := include "rangedb.certificatesJob" . }}
{{- $secrets := list }}
{{- range $component := append (include "rangedb.components" . | splitList " ") "admin" }}
{{- $secrets = append $secrets (printf "%s-%s-tls" (include "rangedb.name" $) $component) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "rangedb.metadata" (list $ "certificates" (printf "%s-tls" $component)) | nindent 2 }}
{{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson $secrets }}, verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}]
---
# A job cannot be changed, so a changed one gets another name.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "rangedb.metadata" (list . "certificates" (printf "certificates-%s" (sha256sum $job | trunc 8))) | nindent 2 }}
spec:
  {{- nindent 2 $job }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- $metadata }}
spec:
  schedule: "17 3 1 * *"
  concurrencyPolicy: Replace
  successfulJobsHistoryLimit: 1
  jobTemplate:
    {{- if or .Values.commonLabels .Values.commonAnnotations }}
    metadata: {{ pick (fromYaml $metadata) "labels" "annotations" | toJson }}
    {{- end }}
    spec:
      {{- nindent 6 $job }}
{{- end }}
