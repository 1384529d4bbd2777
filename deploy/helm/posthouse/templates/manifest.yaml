{{- /* A Job applies the manifest after each install and upgrade. During maintenance no node runs, so there is none. */}}
{{- if and .Values.manifest.content (not .Values.maintenance.pod) }}
{{- $name := include "posthouse.name" . }}
{{- $pod := include "posthouse.podSpec" . | fromYaml }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-manifest
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
data:
  manifest.yaml: {{ toJson .Values.manifest.content }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-apply
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    # The last Job stays, because its log says what was changed.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  # A node that restarts can interrupt the command, and repeating it is safe.
  backoffLimit: 2
  template:
    metadata:
      labels:
        {{- merge (include "posthouse.jobSelector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
    spec:
      {{- include "posthouse.jobPod" . | nindent 6 }}
      {{- $login := list
        "--api" (printf "https://%s-admin.%s.svc:8672" $name .Release.Namespace) "--tls-ca" "/run/posthouse/tls/ca.crt"
        "--user" .Values.admin.user "--password-file" "/run/posthouse/admin/password" }}
      {{- $apply := list "apply" "--filename" "/run/posthouse/manifest.yaml" }}
      {{- if .Values.manifest.prune }}{{ $apply = append $apply "--prune" }}{{ end }}
      {{- if .Values.manifest.allowLosses }}{{ $apply = append $apply "--yes" }}{{ end }}
      {{- range $list, $args := dict "initContainers" (list "cluster" "status" "--wait" "10m") "containers" $apply }}
      {{ $list }}:
        - name: {{ first $args }}
          {{- include "posthouse.jobContainer" $ | nindent 10 }}
          args: {{ concat $args $login | toJson }}
          {{- with $.Values.manifest.secrets }}
          envFrom:
            {{- range . }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
          {{- end }}
          volumeMounts:
            - {name: manifest, mountPath: /run/posthouse/manifest.yaml, subPath: manifest.yaml, readOnly: true}
            - {name: tls, mountPath: /run/posthouse/tls, readOnly: true}
            - {name: admin, mountPath: /run/posthouse/admin, readOnly: true}
            {{- if $.Values.manifest.secrets }}
            - {name: secrets, mountPath: /run/posthouse/secrets, readOnly: true}
            {{- end }}
      {{- end }}
      volumes:
        - name: manifest
          configMap:
            name: {{ $name }}-manifest
        {{- include "posthouse.caVolume" . | nindent 8 }}
        {{- range $pod.volumes }}
        {{- if eq .name "admin" }}
        - {{ toJson . }}
        {{- end }}
        {{- end }}
        {{- with .Values.manifest.secrets }}
        - name: secrets
          projected:
            defaultMode: 288  # 0440
            sources:
              {{- range . }}
              - secret: {name: {{ quote . }}}
              {{- end }}
        {{- end }}
{{- end }}
