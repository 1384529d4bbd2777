{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "posthouse.name" . }}
{{- $names := include "posthouse.certificateNames" . | fromJson }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  secretName: {{ include "posthouse.tlsSecret" . }}
  commonName: {{ $name }}
  dnsNames:
    {{- toYaml $names.dns | nindent 4 }}
  ipAddresses:
    {{- toYaml $names.ip | nindent 4 }}
  usages: [digital signature, server auth, client auth]  # the nodes also connect to each other
  duration: {{ .Values.tls.certManager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef:
    {{- .Values.tls.certManager.issuerRef | default (dict "kind" "Issuer" "name" (printf "%s-ca" $name)) | toYaml | nindent 4 }}
{{- if not .Values.tls.certManager.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  isCA: true
  secretName: {{ $name }}-ca
  commonName: {{ $name }} CA
  duration: 87600h
  # A new key would invalidate the certificate in use.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
spec:
  ca:
    secretName: {{ $name }}-ca
{{- end }}
{{- end }}
