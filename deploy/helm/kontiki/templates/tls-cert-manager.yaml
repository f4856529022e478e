{{- if eq .Values.tls.source "certManager" }}
{{- $name := include "kontiki.name" . }}
{{- $issuers := dict "client" .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kontiki.metadata" (list . "-self-signed" "tls") | nindent 2 }}
spec:
  selfSigned: {}
{{- range $role := list "client" "peer" }}
{{- if not (get $issuers $role) }}
{{- $_ := set $issuers $role (dict "kind" "Issuer" "name" (printf "%s-%s-ca" $name $role)) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-ca" $role) "tls") | nindent 2 }}
spec:
  isCA: true
  commonName: {{ $name }}-{{ $role }}-ca
  secretName: {{ $name }}-{{ $role }}-ca
  duration: 87600h
  # A renewal keeps the key, so that the certificates that the CA has issued stay valid.
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-ca" $role) "tls") | nindent 2 }}
spec:
  ca:
    secretName: {{ $name }}-{{ $role }}-ca
{{- end }}
{{- end }}
{{- range $role, $spec := include "kontiki.certificates" . | fromYaml }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%s-tls" $role) "tls") | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $role }}-tls
  commonName: {{ quote $spec.commonName }}
  {{- with $spec.dnsNames }}
  dnsNames: {{ toJson . }}
  {{- end }}
  {{- with $spec.ipAddresses }}
  ipAddresses: {{ toJson . }}
  {{- end }}
  duration: {{ mul $.Values.tls.validityDays 24 }}h
  usages: [digital signature, client auth{{ if $spec.dnsNames }}, server auth{{ end }}]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  issuerRef: {{ get $issuers $spec.ca | toJson }}
{{- end }}
{{- end }}
