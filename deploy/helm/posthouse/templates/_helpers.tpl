{{/* The name of the StatefulSet, and the prefix of all other names. It is short enough for every suffix. */}}
{{- define "posthouse.name" -}}
{{- $name := ternary .Release.Name (printf "%s-posthouse" .Release.Name) (contains "posthouse" .Release.Name) -}}
{{- $name | replace "." "-" | trunc 50 | trimSuffix "-" -}}
{{- end }}

{{- define "posthouse.selector" -}}
app.kubernetes.io/name: posthouse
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

{{/*
The nodes' configuration file, as an annotation that the pod mounts. So each revision of the StatefulSet has its own, for as
long as Kubernetes keeps the revision. Helm would delete a ConfigMap for each revision while old pods still need it.
.Values.config takes precedence over the chart's own settings.
*/}}
{{- define "posthouse.configAnnotation" -}}
{{- include "posthouse.checkConfig" (dict "prefix" "" "section" .Values.config) -}}
posthouse/config: |-
  {{- mergeOverwrite (include "posthouse.ownConfig" . | fromYaml) (deepCopy .Values.config) | toYaml | nindent 2 }}
{{- end }}

{{/*
The settings that only a new node needs, as variables. They are in the ConfigMap that all revisions share, so that changing
replicas starts no rolling update, which pods that are not members would block.
*/}}
{{- define "posthouse.seeds" -}}
{{- $nodes := list -}}
{{- range until (int .Values.replicas) -}}
  {{- $pod := printf "%s-%d" (include "posthouse.name" $) . -}}
  {{- $host := printf "%s.%s" $pod (include "posthouse.domain" $) -}}
  {{- $nodes = append $nodes (printf "name=%s,raft=%s:7100,router=%s:7101" $pod $host $host) -}}
{{- end -}}
POSTHOUSE_CLUSTER_NODES: {{ join ";" $nodes | quote }}
POSTHOUSE_CLUSTER_REPLICAS: {{ quote .Values.cluster.replicas }}
{{- end }}

{{- define "posthouse.ownConfig" -}}
data: /var/lib/posthouse
auth:
  admin-user: {{ .Values.admin.user | quote }}
  admin-password-file: /run/posthouse/admin/password
  {{- if .Values.fetchKubernetesKeys }}
  service-account-dir: /run/posthouse/service-account
  {{- end }}
amqp:
  tls: {listen: "0.0.0.0:5671", cert: /run/posthouse/tls/tls.crt, key: /run/posthouse/tls/tls.key}
admin:
  listen: "0.0.0.0:8672"
  tls: {cert: /run/posthouse/tls/tls.crt, key: /run/posthouse/tls/tls.key}
metrics:
  listen: "0.0.0.0:9672"
  {{- if and .Values.serviceMonitor.enabled .Values.networkPolicy.enabled }}
  names: true
  {{- end }}
cluster:
  id: {{ include "posthouse.name" . }}
  bind: 0.0.0.0
  shards: {{ .Values.cluster.shards }}
  tls: {cert: /run/posthouse/tls/tls.crt, key: /run/posthouse/tls/tls.key, ca: /run/posthouse/tls/ca.crt}
{{- end }}
