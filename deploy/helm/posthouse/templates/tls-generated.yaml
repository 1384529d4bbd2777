{{- /*
The CA is generated once. The certificate is issued again, by the same CA, only if its names change or its Secret has
been deleted. The CA's key is in a Secret that no pod mounts.
*/}}
{{- if eq .Values.tls.source "generated" }}
{{- $name := include "posthouse.name" . }}
{{- $oldCA := lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name) }}
{{- $ca := "" }}
{{- if $oldCA }}
{{- $ca = buildCustomCert (index $oldCA.data "tls.crt") (index $oldCA.data "tls.key") }}
{{- else }}
{{- $ca = genCA (printf "%s CA" $name) 3650 }}
{{- end }}

{{- $names := include "posthouse.certificateNames" . | fromJson }}
{{- $checksum := list $names $ca.Cert | toJson | sha256sum }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "posthouse.tlsSecret" .) }}
{{- $cert := "" }}
{{- if eq (dig "metadata" "annotations" "checksum/request" "" $old) $checksum }}
{{- $cert = buildCustomCert (index $old.data "tls.crt") (index $old.data "tls.key") }}
{{- else }}
{{- /* Qpid Proton looks for an IP address only among the DNS names. */}}
{{- $dns := $names.dns }}
{{- range $names.ip }}{{ if not (contains ":" .) }}{{ $dns = append $dns . }}{{ end }}{{ end }}
{{- $cert = genSignedCert $name $names.ip $dns 3650 $ca }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-ca
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  annotations:
    # Clients still trust this CA after a reinstall.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "posthouse.tlsSecret" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "posthouse.labels" . | nindent 4 }}
  annotations:
    checksum/request: {{ quote $checksum }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $cert.Cert }}
  tls.key: {{ b64enc $cert.Key }}
{{- end }}
