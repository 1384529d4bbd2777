apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  # Five nodes could spare two, but then a failure during a drain would stop the cluster. A single node may be evicted.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
