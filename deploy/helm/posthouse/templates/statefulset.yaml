{{- include "posthouse.checkValues" . -}}
{{- include "posthouse.checkUpgrade" . -}}
{{- include "posthouse.checkLookup" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  annotations:
    # The claim template has the size too, but Kubernetes changes its spelling.
    posthouse/volume-size: {{ quote .Values.persistence.size }}
spec:
  replicas: {{ if .Values.maintenance.pod }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ include "posthouse.name" . }}-headless
  # No pod is ready until all nodes of a new cluster have met, and a further pod is not ready until it has been added.
  # OrderedReady would wait for such a pod forever.
  podManagementPolicy: Parallel
  updateStrategy:
    # Do not add rollingUpdate. With it, every pod that is deleted during a stalled update gets the new revision.
    type: {{ .Values.updateStrategy }}
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
  template:
    {{- include "posthouse.podTemplate" . | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "posthouse.claimSpec" . | nindent 8 }}
