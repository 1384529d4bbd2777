{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7100}, {port: 7101}]
      from:
        - podSelector:
            matchLabels:
              {{- include "posthouse.selector" . | nindent 14 }}
    # Also while no Job is enabled, because the preflight Job runs under the policy of the previous revision.
    - ports: [{port: 8672}, {port: 9672}]
      from:
        - podSelector:
            matchLabels:
              {{- include "posthouse.jobSelector" . | nindent 14 }}
    {{- /* A rule with an empty "from" would admit everyone, so an empty list gets no rule. */}}
    {{- range $key, $port := dict "clients" 5671 "admin" 8672 "metrics" 9672 "routers" 7101 }}
    {{- with get $.Values.networkPolicy $key }}
    - ports: [{port: {{ $port }}}]
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- end }}
{{- end }}
