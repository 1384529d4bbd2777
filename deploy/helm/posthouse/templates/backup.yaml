{{- /* The pod gets a token and the CA's certificate. It has no access to Kubernetes, or to the administrator's password. */}}
{{- if .Values.backup.schedule }}
{{- $name := include "posthouse.name" . }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name | trunc 45 | trimSuffix "-" }}-backup  # at most 52 characters
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  suspend: {{ not (empty .Values.maintenance.pod) }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: {{ int .Values.backup.activeDeadlineSeconds }}
      template:
        metadata:
          labels:
            {{- merge (include "posthouse.jobSelector" . | fromYaml) .Values.podLabels | toYaml | nindent 12 }}
        spec:
          {{- include "posthouse.jobPod" . | nindent 10 }}
          {{- with (include "posthouse.podSpec" . | fromYaml).affinity.nodeAffinity }}
          # A restore mounts the backups beside a node's volume, so they must be in one of the nodes' zones.
          affinity: {nodeAffinity: {{ toJson . }}}
          {{- end }}
          containers:
            - name: backup
              {{- include "posthouse.jobContainer" . | nindent 14 }}
              args:
                - backup
                - create
                - /backups
                - --keep={{ int .Values.backup.keep }}
                - --api=https://{{ $name }}-admin.{{ .Release.Namespace }}.svc:8672
                - --tls-ca=/run/posthouse/tls/ca.crt
                - --token-file=/run/posthouse/backup/token
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: tls, mountPath: /run/posthouse/tls, readOnly: true}
                - {name: token, mountPath: /run/posthouse/backup, readOnly: true}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ required "backup.schedule is set, so backup.claim must name a volume claim" .Values.backup.claim | quote }}
            - name: token
              secret:
                secretName: {{ required "backup.schedule is set, so backup.tokenSecret must name a Secret" .Values.backup.tokenSecret | quote }}
                defaultMode: 288  # 0440
            {{- include "posthouse.caVolume" . | nindent 12 }}
{{- end }}
