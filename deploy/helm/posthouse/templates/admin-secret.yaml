{{- if not .Values.admin.existingSecret }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "posthouse.adminSecret" .) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "posthouse.adminSecret" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and the users in them do too.
    helm.sh/resource-policy: keep
type: Opaque
data:
  password: {{ dig "data" "password" "" $old | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
