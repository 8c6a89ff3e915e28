{{/*
The certificate authorities, before the first installation. Helm's own functions cannot put the kind of a process into
a certificate, so `rangedb-cli cert` runs in a job. The secret belongs to no release: like the claims, it outlives one.
*/}}
{{- $name := printf "%s-authority" (include "rangedb.name" .) }}
{{- if and (eq .Values.tls.mode "chart") .Values.bootstrap (not (lookup "v1" "Secret" .Release.Namespace $name)) }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := include "rangedb.metadata" (list . "certificates" "authority" (dict "annotations" $hook)) | nindent 2 }}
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
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "rangedb.metadata" (list . "certificates" "authority" (dict "annotations" (set $hook "helm.sh/hook-weight" "1"))) | nindent 2 }}
spec:
  backoffLimit: 3
  template:
    metadata:
      {{- include "rangedb.podMetadata" (list . "certificates" "jobs") | nindent 6 }}
    spec:
      {{- include "rangedb.jobPod" (list . "jobs") | nindent 6 }}
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      initContainers:
        - name: create
          {{- include "rangedb.jobContainer" (list . (include "rangedb.image" .)) | nindent 10 }}
          command: [rangedb-cli, cert, create-ca, --certs-dir, /authority, --cluster, {{ quote (include "rangedb.name" .) }}]
          volumeMounts: [{name: authority, mountPath: /authority}]
      containers:
        - name: store
          {{- include "rangedb.jobContainer" (list . (include "rangedb.image" .)) | nindent 10 }}
          command: [rangedb-cli, cert, store, --create, {{ $name }}=/authority]
          volumeMounts: [{name: authority, mountPath: /authority}]
      volumes:
        - {name: authority, emptyDir: {medium: Memory}}
{{- end }}
