{{- /*
A pod for the offline commands. It has the volume, the name and the configuration of one node, and only waits for
kubectl exec. It lacks the nodes' labels, so no Service selects it.
*/}}
{{- with .Values.maintenance.pod }}
{{- $name := include "posthouse.name" $ }}
{{- $pods := list }}
{{- range until (int $.Values.replicas) }}{{ $pods = append $pods (printf "%s-%d" $name .) }}{{ end }}
{{- if not (has . $pods) }}
{{- fail (printf "maintenance.pod is %s, but must be one of %s" . (join ", " $pods)) }}
{{- end }}
{{- $claim := printf "data-%s" . }}
{{- $spec := omit (include "posthouse.podSpec" $ | fromYaml) "topologySpreadConstraints" }}
{{- /* The pod need not avoid the nodes, but a new volume must be in one of their zones. */}}
{{- $_ := unset $spec.affinity "podAntiAffinity" }}
{{- $container := omit (first $spec.containers) "ports" "startupProbe" "livenessProbe" "readinessProbe" }}
{{- $_ := set $container "args" (list "pause") }}
{{- range $container.env }}
{{- if eq .name "POSTHOUSE_NODE" }}{{ $_ := set (unset . "valueFrom") "value" $.Values.maintenance.pod }}{{ end }}
{{- end }}
{{- /* A restore from standard input first copies the backup to /tmp, to verify it. */}}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" "offline-tmp" "mountPath" "/tmp")) }}
{{- $_ := set $spec "volumes" (append $spec.volumes (dict "name" "offline-tmp" "emptyDir" (dict))) }}
{{- /* Only with a new volume: an existing one may be in another zone than the backups. */}}
{{- if and $.Values.backup.claim $.Values.maintenance.newVolume }}
{{- $mount := dict "name" "backups" "mountPath" "/backups" "readOnly" true }}
{{- $volume := dict "name" "backups" "persistentVolumeClaim" (dict "claimName" $.Values.backup.claim) }}
{{- $_ := set $container "volumeMounts" (append $container.volumeMounts $mount) }}
{{- $_ := set $spec "volumes" (append $spec.volumes $volume) }}
{{- end }}
{{- $_ := set $spec "containers" (list $container) }}
{{- $_ := set $spec "volumes" (append $spec.volumes (dict "name" "data" "persistentVolumeClaim" (dict "claimName" $claim))) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ . }}-offline
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- omit (include "posthouse.labels" $ | fromYaml) "app.kubernetes.io/name" | toYaml | nindent 4 }}
  annotations:
    {{- include "posthouse.configAnnotation" $ | nindent 4 }}
spec:
  {{- toYaml $spec | nindent 2 }}
{{- if $.Values.maintenance.newVolume }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "posthouse.selector" $ | nindent 4 }}
  annotations:
    # The StatefulSet uses this claim once the maintenance has ended.
    helm.sh/resource-policy: keep
spec:
  {{- include "posthouse.claimSpec" $ | nindent 2 }}
{{- end }}
{{- end }}
