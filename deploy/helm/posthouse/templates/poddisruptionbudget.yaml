apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1  # two of three nodes are a quorum
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
