{{- define "rangedb.node" -}}
{{- $this := list . "storage" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- /* For the checks of later upgrades. */}}
  {{- $installed := dict "rangedb/engine" .Values.storage.engine "rangedb/tls" .Values.tls.mode }}
  {{- include "rangedb.metadata" (list . "storage" "storage" (dict "annotations" $installed)) | nindent 2 }}
spec:
  {{- include "rangedb.statefulSet" $this | nindent 2 }}
  template:
    metadata:
      {{- include "rangedb.podMetadata" $this | nindent 6 }}
    spec:
      {{- include "rangedb.serverPod" $this | nindent 6 }}
      containers:
        - {{ include "rangedb.server" $this | indent 10 | trim }}
            # Kubernetes copies the first two labels from the machine to the pod.
            - {name: REGION, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/region']"}}}
            - {name: ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          args:
            - --data-dir
            - /data/storage-node
            - --listen
            - 0.0.0.0:8181
            - --http-listen
            - 0.0.0.0:8180
            - --advertise
            - $(POD_NAME).{{ include "rangedb.host" $this }}:8181
            - --placement
            - {{ include "rangedb.members" . }}
            {{- if not (hasKey (.Values.storage.settings | default dict) "locality") }}
            # One value for region and zone: either label may be missing, and a node refuses an empty value.
            - --locality
            - zone=$(REGION)/$(ZONE),rack=$(MACHINE)
            {{- end }}
            {{- if ne .Values.storage.engine "rocksdb" }}
            - --engine
            - {{ .Values.storage.engine }}
            {{- end }}
            {{- include "rangedb.securityArgs" $this | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 8181}
            - {name: http, containerPort: 8180}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- include "rangedb.serverMounts" $this | nindent 12 }}
      {{- with include "rangedb.serverVolumes" $this }}
      volumes:
        {{- nindent 8 . }}
      {{- end }}
{{- end }}

{{- if not .Values.operator.enabled }}
{{ include "rangedb.node" . }}
{{- end }}
