{{/* The same certificates from cert-manager. Clients have an authority of their own, so that none passes for a server. */}}
{{- if eq .Values.tls.mode "cert-manager" }}
{{- $cluster := include "rangedb.name" . }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "rangedb.metadata" (list . "certificates" "self-signed") | nindent 2 }}
spec:
  selfSigned: {}
{{- range $authority := empty .Values.tls.issuerRef | ternary (list "ca" "client-ca") (list "client-ca") }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "rangedb.metadata" (list $ "certificates" $authority) | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $cluster }}-{{ $authority }}
  secretName: {{ $cluster }}-{{ $authority }}
  duration: 87600h
  # With the same key, a renewed authority accepts the certificates that are in use.
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $cluster }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "rangedb.metadata" (list $ "certificates" $authority) | nindent 2 }}
spec:
  ca: {secretName: {{ $cluster }}-{{ $authority }}}
{{- end }}
{{- range $component := append (include "rangedb.components" . | splitList " ") "admin" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "rangedb.metadata" (list $ "certificates" $component) | nindent 2 }}
spec:
  secretName: {{ $cluster }}-{{ $component }}-tls
  # The subject must not be empty, and a common name would have to be among the host names.
  subject: {organizations: [{{ quote $cluster }}], organizationalUnits: [{{ $component }}]}
  duration: 8760h
  privateKey: {algorithm: ECDSA, size: 256, encoding: PKCS8, rotationPolicy: Always}
  {{- if eq $component "admin" }}
  uris: ["rangedb://{{ $cluster }}/client/admin"]
  usages: [digital signature, client auth]
  issuerRef: {kind: Issuer, name: {{ $cluster }}-client-ca}
  {{- else }}
  {{- $names := list }}
  {{- $addresses := list }}
  {{- range $host := include "rangedb.certifiedHosts" (list $ $component) | fromJsonArray }}
    {{- if regexMatch `^[\d.]+$|:` $host }}{{ $addresses = append $addresses $host }}
    {{- else }}{{ $names = append $names $host }}{{ end }}
  {{- end }}
  uris:
    {{- range include "rangedb.certifiedKinds" $component | splitList "," }}
    - rangedb://{{ $cluster }}/{{ . }}
    {{- end }}
  dnsNames: {{ toJson $names }}
  ipAddresses: {{ toJson $addresses }}
  usages: [digital signature, client auth, server auth]
  issuerRef: {{ $.Values.tls.issuerRef | default (dict "kind" "Issuer" "name" (printf "%s-ca" $cluster)) | toJson }}
  {{- end }}
{{- end }}
{{- end }}
