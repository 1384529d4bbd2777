{{/* The StatefulSet's pod template. */}}
{{- define "posthouse.podTemplate" -}}
metadata:
  labels:
    {{- merge (include "posthouse.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 4 }}
  annotations:
    {{- merge (include "posthouse.configAnnotation" . | fromYaml) .Values.podAnnotations | toYaml | nindent 4 }}
spec:
  {{- include "posthouse.podSpec" . | nindent 2 }}
{{- end }}

{{/* A checksum of everything whose change can start a rolling update. */}}
{{- define "posthouse.rolloutChecksum" -}}
{{ list (include "posthouse.podTemplate" . | fromYaml) .Values.updateStrategy | toJson | sha256sum }}
{{- end }}

{{/* The spec of a node's pod, without its data volume. */}}
{{- define "posthouse.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
securityContext:
  {{- toYaml .Values.podSecurityContext | nindent 2 }}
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
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- $pods := dict "matchLabels" (include "posthouse.selector" . | fromYaml) | toJson }}
{{- if .Values.zones }}
# One StatefulSet spans all zones. With one for each zone, an upgrade would restart several replicas of a shard at once.
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: DoNotSchedule
    # A zone whose nodes are all unreachable must not count as empty, or pods could not restart in the other zones.
    nodeTaintsPolicy: Honor
    labelSelector: {{ $pods }}
{{- end }}
affinity:
  {{- with .Values.zones }}
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: topology.kubernetes.io/zone, operator: In, values: {{ toJson . }}}
  {{- end }}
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
      {{- if .Values.zones }}
      # Kubernetes copies this label from the node when it schedules the pod.
      - name: POSTHOUSE_ZONE
        valueFrom:
          fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
      {{- end }}
      {{- range $variable, $_ := include "posthouse.seeds" . | fromYaml }}
      - name: {{ $variable }}
        valueFrom:
          configMapKeyRef: {name: {{ include "posthouse.name" $ }}, key: {{ $variable }}}
      {{- end }}
      {{- with .Values.extraEnv }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    ports:
      - {name: amqps, containerPort: 5671}
      - {name: admin, containerPort: 8672}
      - {name: metrics, containerPort: 9672}
      - {name: raft, containerPort: 7100}
      - {name: router, containerPort: 7101}
    # /healthz does not depend on a quorum: restarting the last node would not bring the others back.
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
      {{- toYaml .Values.resources | nindent 6 }}
    volumeMounts:
      - {name: data, mountPath: /var/lib/posthouse}
      - {name: config, mountPath: /etc/posthouse, readOnly: true}
      - {name: tls, mountPath: /run/posthouse/tls, readOnly: true}
      - {name: admin, mountPath: /run/posthouse/admin, readOnly: true}
      {{- if .Values.fetchKubernetesKeys }}
      - {name: service-account, mountPath: /run/posthouse/service-account, readOnly: true}
      {{- end }}
      {{- with .Values.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - name: config
    downwardAPI:
      items:
        - path: posthouse.yaml
          fieldRef: {fieldPath: "metadata.annotations['posthouse/config']"}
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
  {{- if .Values.fetchKubernetesKeys }}
  # Kubernetes lets every service account read its keys, so this needs no role.
  - name: service-account
    projected:
      defaultMode: 288
      sources:
        - serviceAccountToken: {path: token}
        - configMap: {name: kube-root-ca.crt}
  {{- end }}
  {{- with .Values.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The spec of the claim for a data volume. */}}
{{- define "posthouse.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}
