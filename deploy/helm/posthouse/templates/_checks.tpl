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

{{/* Fails if an upgrade changes a value that is fixed. Under helm template, lookup finds nothing, and this passes. */}}
{{- define "posthouse.checkUpgrade" -}}
{{- $name := include "posthouse.name" . -}}

{{- /* A maintenance may restore a backup that has another number of shards. */ -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace $name -}}
{{- if and $installed (not .Values.maintenance.pod) -}}
  {{- $shards := dig "data" "shards" .Values.cluster.shards $installed | int -}}
  {{- if ne $shards (int .Values.cluster.shards) -}}
    {{- fail (printf "cluster.shards is %v, but the number of shards cannot change; set it to %d" .Values.cluster.shards $shards) -}}
  {{- end -}}
{{- end -}}

{{- $size := .Values.persistence.size -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name -}}
{{- $installedSize := dig "metadata" "annotations" "posthouse/volume-size" $size $set -}}
{{- if ne $size $installedSize -}}
  {{- fail (printf (print "persistence.size is %s, but the StatefulSet has %s, which Kubernetes cannot change; to grow the volumes, "
    "enlarge each claim, run `kubectl -n %s delete statefulset %s --cascade=orphan`, and upgrade again; "
    "see \"Grow the volumes\" in the Kubernetes guide") $size $installedSize .Release.Namespace $name) -}}
{{- end -}}
{{- end }}

{{/* Fails if the chart would generate Secrets, but cannot look up those that it has generated before. */}}
{{- define "posthouse.checkLookup" -}}
{{- $generatesSecrets := or (eq .Values.tls.source "generated") (not .Values.admin.existingSecret) -}}
{{- /* With access to Kubernetes, the result has the fields of a list even if that is empty. */ -}}
{{- if and $generatesSecrets (not (lookup "v1" "Service" .Release.Namespace "")) -}}
  {{- fail (print "without access to Kubernetes, as under helm template and Argo CD, each rendering would replace the generated "
    "password or CA; set admin.existingSecret, and set tls.source to cert-manager or secret; with Helm, --dry-run=server also works") -}}
{{- end -}}
{{- end }}
