{{/* The name of the StatefulSet, and the prefix of all other names. It is short enough for every suffix. */}}
{{- define "posthouse.name" -}}
{{- $name := ternary .Release.Name (printf "%s-posthouse" .Release.Name) (contains "posthouse" .Release.Name) -}}
{{- $name | replace "." "-" | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "posthouse.selector" -}}
app.kubernetes.io/name: posthouse
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of the pod that applies the manifest. They differ from the nodes', so that no Service selects it. */}}
{{- define "posthouse.applySelector" -}}
app.kubernetes.io/name: posthouse-apply
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "posthouse.labels" -}}
{{ include "posthouse.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The DNS domain of the headless Service. Each pod has a name directly below it. */}}
{{- define "posthouse.domain" -}}
{{ include "posthouse.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "posthouse.adminSecret" -}}
{{ .Values.admin.existingSecret | default (printf "%s-admin" (include "posthouse.name" .)) }}
{{- end }}

{{- define "posthouse.adminSecretKey" -}}
{{ ternary "password" .Values.admin.existingSecretKey (empty .Values.admin.existingSecret) }}
{{- end }}

{{- define "posthouse.tlsSecret" -}}
{{- if eq .Values.tls.source "secret" -}}
{{ required "tls.source is secret, so tls.existingSecret must name a Secret" .Values.tls.existingSecret }}
{{- else if .Values.tls.existingSecret -}}
{{ fail (printf "tls.existingSecret is set, but tls.source is %s; set tls.source to secret" .Values.tls.source) }}
{{- else -}}
{{ include "posthouse.name" . }}-tls
{{- end -}}
{{- end }}

{{/*
The names and addresses in the certificate, as JSON. The pods of a StatefulSet all mount the same Secrets, so the nodes
share one certificate that names each of them. localhost is for kubectl port-forward.
*/}}
{{- define "posthouse.certificateNames" -}}
{{- $name := include "posthouse.name" . -}}
{{- $names := list -}}
{{- range until (int .Values.replicas) -}}
  {{- $pod := printf "%s-%d" $name . -}}
  {{- $names = concat $names (list $pod (printf "%s.%s" $pod (include "posthouse.domain" $))) -}}
{{- end -}}
{{- range list $name (printf "%s-admin" $name) -}}
  {{- $host := printf "%s.%s" . $.Release.Namespace -}}
  {{- $names = concat $names (list . $host (printf "%s.svc" $host) (printf "%s.svc.%s" $host $.Values.clusterDomain)) -}}
{{- end -}}
{{- $names = concat $names (list "localhost") .Values.tls.extraDNSNames -}}
{{- dict "dns" $names "ip" (prepend .Values.tls.extraIPAddresses "127.0.0.1") | toJson -}}
{{- end }}

{{/* Fails if a section of .Values.config has a setting on which the pods, the Services or the volumes depend. */}}
{{- define "posthouse.checkConfig" -}}
{{- $fixed := list "node" "data" "cluster.nodes" "cluster.bind" "amqp.tls.listen" "admin.listen" "metrics.listen" -}}
{{- $ownValues := dict "zone" "zones" "cluster.replicas" "cluster.replicas" "cluster.shards" "cluster.shards" -}}
{{- range $name, $value := .section -}}
  {{- $key := print $.prefix $name -}}
  {{- if has $key $fixed -}}
    {{- fail (printf "config.%s: the chart's pods and Services depend on this setting; remove it" $key) -}}
  {{- else if hasKey $ownValues $key -}}
    {{- fail (printf "config.%s: set the chart's value %s instead" $key (get $ownValues $key)) -}}
  {{- else if kindIs "map" $value -}}
    {{- include "posthouse.checkConfig" (dict "prefix" (print $key ".") "section" $value) -}}
  {{- end -}}
{{- end -}}
{{- end }}

{{/* The nodes' configuration file. .Values.config takes precedence over the chart's own settings. */}}
{{- define "posthouse.config" -}}
{{- include "posthouse.checkConfig" (dict "prefix" "" "section" .Values.config) -}}
{{- $name := include "posthouse.name" . -}}
{{- $nodes := list -}}
{{- range until (int .Values.replicas) -}}
  {{- $pod := printf "%s-%d" $name . -}}
  {{- $host := printf "%s.%s" $pod (include "posthouse.domain" $) -}}
  {{- $nodes = append $nodes (dict "name" $pod "raft" (printf "%s:7100" $host) "router" (printf "%s:7101" $host)) -}}
{{- end -}}
{{- $own := include "posthouse.ownConfig" . | fromYaml -}}
{{- $_ := set $own.cluster "nodes" $nodes -}}
{{- mergeOverwrite $own (deepCopy .Values.config) | toYaml -}}
{{- end }}

{{- define "posthouse.ownConfig" -}}
data: /var/lib/posthouse
auth:
  admin-user: {{ .Values.admin.user | quote }}
  admin-password-file: /run/posthouse/admin/password
amqp:
  tls: {listen: "0.0.0.0:5671", cert: /run/posthouse/tls/tls.crt, key: /run/posthouse/tls/tls.key}
admin:
  listen: "0.0.0.0:8672"
  tls: {cert: /run/posthouse/tls/tls.crt, key: /run/posthouse/tls/tls.key}
metrics:
  listen: "0.0.0.0:9672"
cluster:
  id: {{ include "posthouse.name" . }}
  bind: 0.0.0.0
  replicas: {{ .Values.cluster.replicas }}
  shards: {{ .Values.cluster.shards }}
  tls: {cert: /run/posthouse/tls/tls.crt, key: /run/posthouse/tls/tls.key, ca: /run/posthouse/tls/ca.crt}
{{- end }}
