{{- if .Values.serviceMonitor.enabled }}
{{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.metrics) }}
{{- fail "serviceMonitor.enabled is true, but networkPolicy.metrics is empty; add the namespace or the pods of Prometheus" }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- mergeOverwrite (include "posthouse.labels" . | fromYaml) .Values.serviceMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
      app.kubernetes.io/component: headless
  endpoints:
    - port: metrics
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval }}
      # The alert rules and dashboards tell clusters apart by their job.
      relabelings:
        - {action: replace, targetLabel: job, replacement: "posthouse/{{ .Release.Namespace }}/{{ include "posthouse.name" . }}"}
{{- end }}
