{{- if eq .Values.tls.source "generated" }}
{{- /*
The CAs are created once and read back at each upgrade. The other certificates are issued again every time, which
renews them. The members reload them without a restart.
*/}}
{{- $authorities := dict }}
{{- range $role := list "client" "peer" }}
{{- $name := printf "%s-%s-ca" (include "kontiki.name" $) $role }}
{{- with lookup "v1" "Secret" $.Release.Namespace $name }}
{{- $_ := set $authorities $role (buildCustomCert (get .data "tls.crt") (get .data "tls.key")) }}
{{- else }}
{{- $_ := set $authorities $role (genCA $name 3650) }}
{{- end }}
{{- $ca := get $authorities $role }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-ca" $role) "tls") | nindent 2 }}
  annotations:
    # Like the volumes, the CA outlives the release, so that clients still work after a new installation.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- end }}
{{- range $role, $spec := include "kontiki.certificates" . | fromYaml }}
{{- $ca := get $authorities $spec.ca }}
{{- $issued := genSignedCert $spec.commonName $spec.ipAddresses $spec.dnsNames (int $.Values.tls.validityDays) $ca }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-tls" $role) "tls") | nindent 2 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $issued.Cert }}
  tls.key: {{ b64enc $issued.Key }}
{{- end }}
{{- end }}
