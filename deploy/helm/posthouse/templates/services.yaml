apiVersion: v1
kind: Service
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.externalTrafficPolicy }}
  {{- if eq $.Values.service.type "ClusterIP" }}
  {{- fail (printf "service.externalTrafficPolicy is %s, but service.type is ClusterIP; set that to LoadBalancer or NodePort" .) }}
  {{- end }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  selector:
    {{- include "posthouse.selector" . | nindent 4 }}
  ports:
    - {name: amqps, port: 5671, targetPort: amqps}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "posthouse.name" . }}-admin
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  type: ClusterIP
  selector:
    {{- include "posthouse.selector" . | nindent 4 }}
  ports:
    - {name: admin, port: 8672, targetPort: admin}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "posthouse.name" . }}-headless
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  # The nodes become ready only after they have found each other under these names.
  publishNotReadyAddresses: true
  selector:
    {{- include "posthouse.selector" . | nindent 4 }}
  ports:
    - {name: raft, port: 7100, targetPort: raft}
    - {name: router, port: 7101, targetPort: router}
    - {name: metrics, port: 9672, targetPort: metrics}
