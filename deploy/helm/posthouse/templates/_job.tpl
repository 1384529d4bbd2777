{{/* The labels of the Jobs' pods. They differ from the nodes', so that no Service selects them. */}}
{{- define "posthouse.jobSelector" -}}
app.kubernetes.io/name: posthouse-job
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The spec of a Job's pod, without containers and volumes. */}}
{{- define "posthouse.jobPod" -}}
{{- $pod := include "posthouse.podSpec" . | fromYaml -}}
restartPolicy: Never
{{ omit $pod "affinity" "topologySpreadConstraints" "containers" "volumes" "terminationGracePeriodSeconds" | toYaml }}
{{- end }}

{{/* The fields that the containers of all Jobs share. */}}
{{- define "posthouse.jobContainer" -}}
{{- $node := first (include "posthouse.podSpec" . | fromYaml).containers -}}
{{ pick $node "image" "imagePullPolicy" "securityContext" "terminationMessagePolicy" | toYaml }}
resources:
  requests: {cpu: 50m, memory: 64Mi}
  limits: {memory: 256Mi}
{{- end }}

{{/* A volume with the CA's certificate, but without the nodes' key. */}}
{{- define "posthouse.caVolume" -}}
- name: tls
  secret:
    secretName: {{ include "posthouse.tlsSecret" . | quote }}
    items: [{key: ca.crt, path: ca.crt}]
{{- end }}
