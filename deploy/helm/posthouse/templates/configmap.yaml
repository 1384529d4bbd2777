apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
data:
  posthouse.yaml: |
    {{- include "posthouse.config" . | nindent 4 }}
