{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "rangedb.metadata" (list . "account" "" .Values.serviceAccount) | nindent 2 }}
automountServiceAccountToken: false
{{- end }}
