{{/* Fails if values that the schema accepts do not fit each other, or the version of Kubernetes. */}}
{{- define "posthouse.checkValues" -}}
{{- if gt (int .Values.cluster.replicas) (int .Values.replicas) -}}
  {{- fail (printf "cluster.replicas is %v, but replicas, the number of nodes, is only %v; raise replicas or lower cluster.replicas"
    .Values.cluster.replicas .Values.replicas) -}}
{{- end -}}
{{- $version := .Capabilities.KubeVersion.Version -}}
{{- if and .Values.zones (semverCompare "<1.35.0-0" $version) -}}
  {{- fail (printf "zones is set, but Kubernetes %s does not tell a pod its zone; use 1.35 or later, or remove zones" $version) -}}
{{- end -}}
{{- end }}

{{/* Fails if an upgrade would harm the running cluster. Under helm template, lookup finds nothing, and this passes. */}}
{{- define "posthouse.checkUpgrade" -}}
{{- $name := include "posthouse.name" . -}}

{{- /* A maintenance may restore a backup that has another number of shards. */ -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $name -}}
{{- if and $installed (not .Values.maintenance.pod) -}}
  {{- $shards := dig "cluster" "shards" 3 (index $installed.data "posthouse.yaml" | fromYaml) | int -}}
  {{- if ne $shards (int .Values.cluster.shards) -}}
    {{- fail (printf "cluster.shards is %v, but the number of shards cannot change; set it to %d" .Values.cluster.shards $shards) -}}
  {{- end -}}
{{- end -}}

{{- /* Only a member is ready. A removed node exits once the others have its shards. */ -}}
{{- $members := list -}}
{{- range untilStep (int .Values.replicas) 7 1 -}}
  {{- $pod := printf "%s-%d" $name . -}}
  {{- range dig "status" "conditions" (list) (lookup "v1" "Pod" $.Release.Namespace $pod) -}}
    {{- if and (eq .type "Ready") (eq .status "True") -}}
      {{- $members = append $members $pod -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if $members -}}
  {{- fail (printf "replicas is %v, which would stop members of the cluster; first run: posthouse cluster remove %s"
    .Values.replicas (join " " $members)) -}}
{{- end -}}
{{- end }}
