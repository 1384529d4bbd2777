apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "posthouse.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ include "posthouse.name" . }}-headless
  # The cluster forms only when all three nodes have met, so the first pod cannot become ready before the others start.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "posthouse.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "posthouse.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # A node reads its configuration only at startup. It reloads certificates by itself.
        checksum/config: {{ include "posthouse.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $pods := dict "matchLabels" (include "posthouse.selector" . | fromYaml) | toJson }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{ $pods }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector: {{ $pods }}
            {{- if eq .Values.antiAffinity "preferred" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {{ $pods }}
            {{- end }}
      containers:
        - name: posthouse
          image: {{ printf "%s:%s" .Values.image.repository .Values.image.tag | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve]
          env:
            - name: POSTHOUSE_CONFIG
              value: /etc/posthouse/posthouse.yaml
            - name: POSTHOUSE_NODE
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: amqps, containerPort: 5671}
            - {name: admin, containerPort: 8672}
            - {name: metrics, containerPort: 9672}
            - {name: raft, containerPort: 7100}
            - {name: router, containerPort: 7101}
          # /healthz does not depend on a quorum: restarting the last node would not bring the other two back.
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 3
            failureThreshold: 3
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/posthouse}
            - {name: config, mountPath: /etc/posthouse, readOnly: true}
            - {name: tls, mountPath: /run/posthouse/tls, readOnly: true}
            - {name: admin, mountPath: /run/posthouse/admin, readOnly: true}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "posthouse.name" . }}
        - name: tls
          secret:
            secretName: {{ include "posthouse.tlsSecret" . | quote }}
            defaultMode: 288  # 0440
        - name: admin
          secret:
            secretName: {{ include "posthouse.adminSecret" . | quote }}
            defaultMode: 288
            items:
              - {key: {{ include "posthouse.adminSecretKey" . | quote }}, path: password}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
