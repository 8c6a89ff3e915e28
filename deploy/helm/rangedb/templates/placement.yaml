{{- define "rangedb.placement" -}}
{{- $this := list . "placement" -}}
{{ include "rangedb.statefulSet" $this }}
  template:
    metadata:
      {{- include "rangedb.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "rangedb.serverPod" $this | nindent 6 }}
      containers:
        - {{ include "rangedb.server" $this | indent 10 | trim }}
            {{- if include "rangedb.hasFirstAdmin" . }}
            - {name: RANGEDB_FIRST_ADMIN, value: admin}
            {{- end }}
          args:
            - --config
            - /etc/rangedb/members/$(POD_NAME).json
            - --data-dir
            - /data/{{ .Values.placement.folder | default "placement" }}
            - --listen
            - 0.0.0.0:8281
            - --http-listen
            - 0.0.0.0:8280
            - --advertise
            - $(POD_NAME).{{ include "rangedb.host" $this }}:8281
            {{- include "rangedb.securityArgs" $this | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 8281}
            - {name: http, containerPort: 8280}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: members, mountPath: /etc/rangedb/members, readOnly: true}
            {{- include "rangedb.serverMounts" $this | nindent 12 }}
      volumes:
        - {name: members, configMap: {name: {{ include "rangedb.name" . }}-placement-members}}
        {{- include "rangedb.serverVolumes" $this | nindent 8 }}
{{- end }}

{{- if not (or .Values.operator.enabled (include "rangedb.isSmall" .)) }}
{{ include "rangedb.placement" . }}
---
{{- $ids := .Values.placement.ids | default (untilStep 1 (int (add1 .Values.placement.replicas)) 1) }}
{{- $peers := list }}
{{- range $ordinal, $address := include "rangedb.members" . | splitList "," }}
  {{- if lt $ordinal (len $ids) }}{{ $peers = append $peers (printf "%d=%s" (int (index $ids $ordinal)) $address) }}{{ end }}
{{- end }}
# Ids are not part of the pod template, so that one member is replaced while the others keep running.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "rangedb.metadata" (list . "placement" "placement-members") | nindent 2 }}
data:
  {{- range $ordinal, $id := $ids }}
  {{ include "rangedb.name" $ }}-placement-{{ $ordinal }}.json: {{ dict "id" (int $id) "peers" $peers | toJson | quote }}
  {{- end }}
{{- end }}
{{- if ne (.Values.placement.folder | default "placement") "placement" }}
---
# Outlives the release like the claims, which still have the folder from before the recovery.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $kept := dict "annotations" (dict "helm.sh/resource-policy" "keep") }}
  {{- include "rangedb.metadata" (list . "placement" "placement-folder" $kept) | nindent 2 }}
data: {folder: {{ quote .Values.placement.folder }}}
{{- end }}
