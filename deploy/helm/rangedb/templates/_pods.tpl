{{/*
What the pods of servers and of jobs have in common. A group is a key of the values: server, placement, storage, gateway,
jobs or operator.
*/}}

{{/* (YAML, fields that replace its own) */}}
{{- define "rangedb.override" -}}
{{- if last . }}
  {{- include "rangedb.merged" (list (fromYaml (first .)) (last .)) }}
{{- else }}
  {{- first . }}
{{- end }}
{{- end }}

{{/* (root) */}}
{{- define "rangedb.podSecurity" -}}
runAsNonRoot: true
{{- if not .Values.assignedIds }}
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
{{- end }}
# Otherwise every start would make all files of a data folder readable for the group.
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- $level := .Values.seLinuxLevel | default (empty .Values.assignedIds | ternary (include "rangedb.seLinuxLevel" .) "none") }}
{{- if ne $level "none" }}
# Pods with different levels would lock each other out of a volume that they share.
seLinuxOptions: {level: {{ quote $level }}}
{{- end }}
{{- end }}

{{- define "rangedb.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{/* (root, group): fields of every pod's `spec`. */}}
{{- define "rangedb.pod" -}}
{{- $values := (first .).Values }}
{{- $own := get $values (last .) | default dict -}}
enableServiceLinks: false
securityContext:
  {{- include "rangedb.override" (list (include "rangedb.podSecurity" (first .)) $values.podSecurityContext) | nindent 2 }}
{{- with $values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with $own.priorityClassName | default $values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end }}

{{/* (values of a group): the fields of a pod's `spec` that select machines, each after a line break. */}}
{{- define "rangedb.machines" -}}
{{- with include "rangedb.texts" (list .nodeSelector) | fromJson }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- with include "rangedb.merged" (list .affinity) | fromJson }}
affinity: {{ toJson . }}
{{- end }}
{{- end }}

{{/* (root, jobs or operator): fields of the `spec` of a pod that by default uses the machines of gateways. */}}
{{- define "rangedb.jobPod" -}}
{{- $gateway := get (first .).Values (include "rangedb.front" (first .)) }}
{{- $machines := set (pick $gateway "nodeSelector" "tolerations") "affinity" (pick ($gateway.affinity | default dict) "nodeAffinity") }}
{{- range $name, $value := get (first .).Values (last .) | default dict }}
  {{- if $value }}{{ $_ := set $machines $name $value }}{{ end }}
{{- end }}
{{- include "rangedb.pod" . }}
{{- include "rangedb.machines" $machines }}
{{- end }}

{{/* (root): fields of the `spec` of a pod that does not call Kubernetes. A cloud's identity brings its own token. */}}
{{- define "rangedb.withoutRole" -}}
automountServiceAccountToken: false
{{- with include "rangedb.serviceAccount" . }}
serviceAccountName: {{ quote . }}
# Kubernetes would fill this deprecated field itself, and restore the name from it when an upgrade removes the account.
serviceAccount: {{ quote . }}
{{- end }}
{{- end }}

{{/* (root, group): the content of a container's `resources`. */}}
{{- define "rangedb.resources" -}}
{{- $own := get (first .).Values (last .) | default dict }}
{{- $text := "requests: {cpu: 10m, memory: 64Mi}\nlimits: {memory: 256Mi}" }}
{{- with $own.memory }}
  {{- $text = printf "requests: {cpu: %s, memory: %s}\nlimits: {memory: %s}" (quote $own.cpu | default "null") . . }}
{{- end }}
{{- $resources := fromYaml $text }}
{{- range $kind, $amounts := $resources }}
  {{- $given := dig $kind dict ($own.resources | default dict) }}
  {{- $_ := set $resources $kind (include "rangedb.merged" (list $amounts $given) | fromJson) }}
{{- end }}
{{- toJson $resources }}
{{- end }}

{{/* (root, group, image): fields of every container. */}}
{{- define "rangedb.container" -}}
{{- $values := (first .).Values -}}
image: {{ last . | quote }}
imagePullPolicy: {{ $values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  {{- include "rangedb.override" (list (include "rangedb.containerSecurity" .) $values.containerSecurityContext) | nindent 2 }}
resources:
  {{- include "rangedb.resources" (initial .) | nindent 2 }}
{{- end }}

{{/* (root, image): fields of a container of a job. */}}
{{- define "rangedb.jobContainer" -}}
{{ include "rangedb.container" (list (first .) "jobs" (last .)) }}
{{- end }}

{{/* (root, component, group if it differs): the content of a pod's `metadata`. A new version restarts no operator. */}}
{{- define "rangedb.podMetadata" -}}
{{- $values := (first .).Values }}
{{- $own := get $values (last .) | default dict -}}
labels:
  {{- include (eq (last .) "operator" | ternary "rangedb.selector" "rangedb.labels") (slice . 0 2) | nindent 2 }}
  {{- with include "rangedb.texts" (list $values.commonLabels $own.podLabels) | fromJson }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with include "rangedb.texts" (list $own.podAnnotations) | fromJson }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/* (root, component): fields of the `spec` of a server's pod. */}}
{{- define "rangedb.serverPod" -}}
{{- $own := get (first .).Values (last .) -}}
{{ include "rangedb.pod" . }}
{{- include "rangedb.machines" (omit $own "affinity") }}
{{ include "rangedb.withoutRole" (first .) }}
topologySpreadConstraints:
  {{- range $key := list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
  - topologyKey: {{ $key }}
    maxSkew: 1
    whenUnsatisfiable: {{ eq (first $).Values.spread "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    # Machines that the pod may not use, such as those of the control plane, do not count as empty ones.
    nodeTaintsPolicy: Honor
    {{- if eq (last $) "gateway" }}
    # Nor do the pods count that a rollout is about to replace.
    matchLabelKeys: [pod-template-hash]
    {{- end }}
    labelSelector:
      matchLabels:
        {{- include "rangedb.selector" $ | nindent 8 }}
  {{- end }}
affinity:
  {{- include "rangedb.override" (list (include "rangedb.antiAffinity" .) $own.affinity) | nindent 2 }}
{{- end }}

{{/* (root, component). Preferred constraints spread nothing over machines without the label of a zone. */}}
{{- define "rangedb.antiAffinity" -}}
podAntiAffinity:
  preferredDuringSchedulingIgnoredDuringExecution:
    - weight: 100
      podAffinityTerm:
        topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels:
            {{- include "rangedb.selector" . | nindent 12 }}
{{- end }}

{{/* (item of `extraEnv`) */}}
{{- define "rangedb.variable" -}}
{{ include "rangedb.merged" (list . (include "rangedb.texts" (list (pick . "value")) | fromJson)) }}
{{- end }}

{{/* (root, component): the beginning of a server's container. It ends within `env`, so that more can follow. */}}
{{- define "rangedb.server" -}}
{{- $root := first . }}
{{- $own := get $root.Values (last .) }}
{{- $kind := include "rangedb.kind" (last .) }}
{{- $scheme := eq $root.Values.tls.mode "none" | ternary "HTTP" "HTTPS" -}}
name: {{ $kind }}
command: [rangedb-{{ eq $kind "server" | ternary "cli, server" $kind }}]
{{ include "rangedb.container" (append . (include "rangedb.image" $root)) }}
# A large data folder may take minutes to open after a crash.
startupProbe:
  httpGet: {path: /health/live, port: http, scheme: {{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 900
livenessProbe:
  httpGet: {path: /health/live, port: http, scheme: {{ $scheme }}}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /health/ready, port: http, scheme: {{ $scheme }}}
  periodSeconds: 2
  timeoutSeconds: 5
  failureThreshold: 2
env:
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: RANGEDB_MEMORY_LIMIT, value: {{ div (mul (include "rangedb.bytes" $own.memory) 3) 4194304 }}MiB}
  {{- range $name, $value := include "rangedb.texts" (list $own.settings) | fromJson }}
  - name: RANGEDB_{{ upper $name | replace "." "__" }}
    value: {{ include "rangedb.literal" $value }}
  {{- end }}
  {{- range $own.extraEnv }}
  - {{ include "rangedb.variable" . }}
  {{- end }}
{{- end }}

{{/* (root, component): items of a server's `args` for TLS and encryption at rest. */}}
{{- define "rangedb.securityArgs" -}}
{{- $values := (first .).Values -}}
{{- if eq $values.tls.mode "none" -}}
- --insecure
{{- else -}}
- --certs-dir
- /etc/rangedb/certs
{{- end }}
{{- if and $values.encryption.keySecret (ne (last .) "gateway") }}
- --encryption-key-file
- /etc/rangedb/encryption/keys
{{- end }}
{{- end }}

{{/* (root, component): the items of `volumeMounts` and `volumes` for these, and those of the values. */}}
{{- define "rangedb.serverMounts" -}}
{{- $values := (first .).Values -}}
{{- if ne $values.tls.mode "none" -}}
- {name: certs, mountPath: /etc/rangedb/certs, readOnly: true}
{{- end }}
{{- if and $values.encryption.keySecret (ne (last .) "gateway") }}
- {name: encryption, mountPath: /etc/rangedb/encryption, readOnly: true}
{{- end }}
{{- range (get $values (last .)).extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* A pod starts when the listed keys exist. The mode 288 is 0440. */}}
{{- define "rangedb.serverVolumes" -}}
{{- $values := (first .).Values }}
{{- $cluster := include "rangedb.name" (first .) -}}
{{- if ne $values.tls.mode "none" -}}
- name: certs
  projected:
    defaultMode: 288
    sources:
      - secret:
          name: {{ $cluster }}-{{ last . }}-tls
          items:
            - {key: ca.crt, path: ca.crt}
      {{- if eq $values.tls.mode "cert-manager" }}
            - {key: tls.crt, path: node.crt}
            - {key: tls.key, path: node.key}
      - secret: {name: {{ $cluster }}-admin-tls, items: [{key: ca.crt, path: client-ca.crt}]}
      {{- else }}
            - {key: node.crt, path: node.crt}
            - {key: node.key, path: node.key}
            - {key: client-ca.crt, path: client-ca.crt}
      {{- end }}
{{- end }}
{{- if and $values.encryption.keySecret (ne (last .) "gateway") }}
- {name: encryption, secret: {secretName: {{ quote $values.encryption.keySecret }}, defaultMode: 288}}
{{- end }}
{{- range (get $values (last .)).extraVolumes }}
- {{ toJson . }}
{{- end }}
{{- end }}

{{/* (root): items of `env`, `volumeMounts` and `volumes` with which a client is the user `admin`. */}}
{{- define "rangedb.adminEnv" -}}
- {name: RANGEDB_ENDPOINTS, value: "{{ include "rangedb.host" (list . "gateway") }}:8081"}
{{- if ne .Values.tls.mode "none" }}
- {name: RANGEDB_CERTS_DIR, value: /etc/rangedb/admin}
{{- end }}
{{- end }}

{{- define "rangedb.adminMount" -}}
{{- if ne .Values.tls.mode "none" -}}
- {name: admin, mountPath: /etc/rangedb/admin, readOnly: true}
{{- end }}
{{- end }}

{{- define "rangedb.adminVolume" -}}
{{- if ne .Values.tls.mode "none" -}}
{{- $key := eq .Values.tls.mode "cert-manager" | ternary "tls" "client" -}}
- name: admin
  projected:
    defaultMode: 288
    sources:
      - secret: {name: {{ include "rangedb.name" . }}-{{ include "rangedb.front" . }}-tls, items: [{key: ca.crt, path: ca.crt}]}
      - secret:
          name: {{ include "rangedb.name" . }}-admin-tls
          items: [{key: {{ $key }}.crt, path: client.crt}, {key: {{ $key }}.key, path: client.key}]
{{- end }}
{{- end }}

{{/*
(root): the `initContainers` of a job that calls a gateway. The service refuses connections until one is ready, and a
container that fails is started again only after up to five minutes.
*/}}
{{- define "rangedb.waitForGateway" -}}
initContainers:
  - name: wait
    {{- include "rangedb.jobContainer" (list . (include "rangedb.image" .)) | nindent 4 }}
    command: [rangedb-cli, --timeout, 30m, health, --wait, "{{ include "rangedb.host" (list . "gateway") }}:8080"]
    env:
      {{- include "rangedb.adminEnv" . | nindent 6 }}
    volumeMounts:
      {{- include "rangedb.adminMount" . | nindent 6 }}
{{- end }}

{{/* (root, component): a StatefulSet up to its `template`. The annotations are for the checks of later upgrades. */}}
{{- define "rangedb.statefulSet" -}}
{{- $own := get (first .).Values (last .) }}
{{- $isStopped := include "rangedb.inMaintenance" . | fromJsonArray | empty | not }}
{{- $installed := dict "rangedb/owner" (include "rangedb.owner" (first .)) }}
{{- if $isStopped }}{{ $_ := set $installed "rangedb/replicas" (toString $own.replicas) }}{{ end }}
{{- with $own.engine }}{{ $_ := merge $installed (dict "rangedb/engine" . "rangedb/tls" (first $).Values.tls.mode) }}{{ end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "rangedb.metadata" (concat . (list (last .) (dict "annotations" $installed))) | nindent 2 }}
spec:
  replicas: {{ $isStopped | ternary 0 $own.replicas }}
  serviceName: {{ include "rangedb.name" (first .) }}-{{ last . }}
  # No placement member is ready before a majority runs. An update still replaces only one ready pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "rangedb.selector" . | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ $own.volume.size }}}}
        {{- with $own.volume.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- end }}
