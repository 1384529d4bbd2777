{{- include "posthouse.checkValues" . -}}
{{- include "posthouse.checkUpgrade" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  replicas: {{ if .Values.maintenance.pod }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ include "posthouse.name" . }}-headless
  # No pod is ready until all nodes of a new cluster have met, and a further pod is not ready until it has been added.
  # OrderedReady would wait for such a pod forever.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "posthouse.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # A node reads its configuration only at startup. It reloads certificates by itself. The checksum leaves out
        # cluster.nodes, so that changing replicas starts no rolling update, which pods that are not members would block.
        # It also leaves out cluster.replicas, which a running cluster does not read.
        {{- $config := include "posthouse.config" . | fromYaml }}
        {{- $_ := unset $config.cluster "nodes" }}
        {{- $_ := unset $config.cluster "replicas" }}
        checksum/config: {{ toJson $config | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "posthouse.podSpec" . | nindent 6 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "posthouse.claimSpec" . | nindent 8 }}
