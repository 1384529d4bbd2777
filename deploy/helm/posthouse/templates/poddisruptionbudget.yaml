apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  # This does not grow with the cluster: if a shard has three replicas, two pods can be its quorum. Five replicas could
  # spare two, but then a failure during a drain would stop the shard. A single node may be evicted.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
