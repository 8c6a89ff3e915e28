{{/* The resource, which contains the workloads of this chart, and an operator with rights on these objects only. */}}
{{- if .Values.operator.enabled }}
{{- $name := include "rangedb.name" . }}
{{- $this := list . "operator" }}
{{- $metadata := include "rangedb.metadata" (append $this "operator") }}
apiVersion: rangedb.io/v1alpha1
kind: RangeDBCluster
metadata:
  {{- include "rangedb.metadata" (append $this "") | nindent 2 }}
spec:
  image: {{ include "rangedb.image" . | quote }}
  finaliseImage: {{ .Values.operator.finaliseImage | default "" | quote }}
  firstMemberIds: {{ .Values.placement.ids | default list | toJson }}
  replicationFactor: {{ .Values.replicationFactor }}
  allowDowntime: {{ .Values.operator.allowDowntime | default false }}
  paused: {{ .Values.operator.paused | default false }}
  placement: {replicas: {{ .Values.placement.replicas }}, volumeSize: {{ .Values.placement.volume.size }}}
  storage: {replicas: {{ .Values.storage.replicas }}, volumeSize: {{ .Values.storage.volume.size }}}
  gateway: {replicas: {{ .Values.gateway.replicas }}}
  workloads:
    placement:
      {{- include "rangedb.placement" . | nindent 6 }}
    storage:
      {{- include "rangedb.node" . | nindent 6 }}
    gateway:
      {{- include "rangedb.gateway" . | nindent 6 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $metadata | nindent 2 }}
---
{{- /* A role cannot select by labels, so it names as many pods as the resource permits. */}}
{{- $pods := list }}
{{- $claims := list }}
{{- range $component, $count := dict "placement" 5 "storage" 100 }}
  {{- range $ordinal := until $count }}
    {{- $pods = append $pods (printf "%s-%s-%d" $name $component $ordinal) }}
    {{- $claims = append $claims (printf "data-%s" (last $pods)) }}
  {{- end }}
{{- end }}
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- $metadata | nindent 2 }}
rules:
  - {apiGroups: [rangedb.io], resources: [rangedbclusters], resourceNames: [{{ quote $name }}], verbs: [get]}
  - {apiGroups: [rangedb.io], resources: [rangedbclusters/status], resourceNames: [{{ quote $name }}], verbs: [update]}
  # Setting the owner of an object needs `delete`.
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}-placement, {{ $name }}-storage]
    verbs: [get, create, patch, delete]
  - {apiGroups: [apps], resources: [deployments], resourceNames: [{{ $name }}-gateway], verbs: [get, create, patch, delete]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-placement-members], verbs: [get, create, patch]}
  - {apiGroups: [""], resources: [pods, persistentvolumeclaims], verbs: [list]}
  - {apiGroups: [""], resources: [pods], resourceNames: [{{ $name }}-trial], verbs: [create, patch, delete]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [delete]}
  - {apiGroups: [""], resources: [persistentvolumeclaims], resourceNames: {{ toJson $claims }}, verbs: [patch, delete]}
  - {apiGroups: [""], resources: [events], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}-operator}
subjects: [{kind: ServiceAccount, name: {{ $name }}-operator, namespace: {{ .Release.Namespace | quote }}}]
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- $metadata | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "rangedb.selector" $this | nindent 6 }}
  template:
    metadata:
      {{- include "rangedb.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "rangedb.jobPod" $this | nindent 6 }}
      serviceAccountName: {{ $name }}-operator
      containers:
        - name: operator
          {{- include "rangedb.container" (append $this .Values.operator.image) | nindent 10 }}
          command: [rangedb-operator]
          args:
            - --cluster
            - {{ quote $name }}
            - --gateway
            - {{ include "rangedb.host" (list . "gateway") }}:8081
            - --members
            - {{ $name }}-placement-members
            - --member-domain
            - {{ include "rangedb.host" (list . "placement") }}:8281
          env:
            {{- include "rangedb.adminEnv" . | nindent 12 }}
          volumeMounts:
            {{- include "rangedb.adminMount" . | nindent 12 }}
      volumes:
        {{- include "rangedb.adminVolume" . | nindent 8 }}
{{- end }}
