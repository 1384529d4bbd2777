{{- /*
A Job refuses a harmful upgrade or rollback before anything has changed; see cmd/posthouse/preflight.go. Unlike a check
in a template, it also runs under Argo CD. A maintenance stops all nodes on purpose, so it needs none.
*/}}
{{- if and .Values.preflight (not .Values.maintenance.pod) }}
{{- $name := include "posthouse.name" . }}
{{- $pod := include "posthouse.podSpec" . | fromYaml }}
{{- $node := first $pod.containers }}
{{- /* The ConfigMap still has the installed values, so the new ones are passed directly. */}}
{{- $variables := set (include "posthouse.seeds" . | fromYaml) "POSTHOUSE_NODE" (printf "%s-0" $name) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-preflight
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600  # for an image that cannot be pulled
  template:
    metadata:
      labels:
        {{- merge (include "posthouse.jobSelector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        {{- include "posthouse.configAnnotation" . | nindent 8 }}
    spec:
      {{- include "posthouse.jobPod" . | nindent 6 }}
      containers:
        - name: preflight
          {{- include "posthouse.jobContainer" . | nindent 10 }}
          args:
            - preflight
            - --to={{ include "posthouse.rolloutChecksum" . }}
            - --rolling={{ eq .Values.updateStrategy "RollingUpdate" }}
            - --wait=40s  # DNS may return the old address of a restarted pod for 30 s
          env:
            - name: INSTALLED_CHECKSUM
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: checksum, optional: true}
            - name: INSTALLED_REPLICAS
              valueFrom:
                configMapKeyRef: {name: {{ $name }}, key: replicas, optional: true}
            {{- range $node.env }}
            {{- if hasKey $variables .name }}
            - {{ dict "name" .name "value" (get $variables .name) | toJson }}
            {{- else }}
            - {{ toJson . }}
            {{- end }}
            {{- end }}
          volumeMounts:
            {{- toYaml $node.volumeMounts | nindent 12 }}
      volumes:
        - {name: data, emptyDir: {}}
        {{- range $pod.volumes }}
        {{- /* The command reports a missing file at once, whereas the kubelet would wait for it. */}}
        {{- with or .secret .configMap }}{{ $_ := set . "optional" true }}{{ end }}
        - {{ toJson . }}
        {{- end }}
{{- end }}
