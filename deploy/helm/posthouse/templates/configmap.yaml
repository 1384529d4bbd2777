apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
data:
  {{- include "posthouse.seeds" . | nindent 2 }}
  # The checks of the next upgrade compare these with its values.
  checksum: {{ include "posthouse.rolloutChecksum" . | quote }}
  replicas: {{ ternary .Values.replicas 0 (empty .Values.maintenance.pod) | quote }}
  shards: {{ quote .Values.cluster.shards }}
