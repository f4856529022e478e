{{/* The prefix of the names of all resources. */}}
{{- define "kontiki.name" -}}
{{- $name := ternary .Release.Name (printf "%s-kontiki" .Release.Name) (contains "kontiki" .Release.Name) -}}
{{- if gt (len $name) 38 -}}
{{- fail (printf "the name %s is longer than 38 characters, which leaves no room for the suffixes of its resources; choose a shorter release name" $name) -}}
{{- end -}}
{{- $name -}}
{{- end }}

{{/* The labels that select the pods of a component. The argument is (list ROOT COMPONENT). */}}
{{- define "kontiki.selector" -}}
app.kubernetes.io/name: kontiki
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name, namespace and labels of a resource. The argument is (list ROOT NAME_SUFFIX COMPONENT). */}}
{{- define "kontiki.metadata" -}}
{{- $root := first . -}}
name: {{ include "kontiki.name" $root }}{{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "kontiki.selector" (list $root (last .)) | nindent 2 }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ $root.Chart.Name }}-{{ $root.Chart.Version }}
{{- end }}

{{/* The domain that contains the DNS name of each member. */}}
{{- define "kontiki.domain" -}}
{{ include "kontiki.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/*
The DNS names of all pods that the StatefulSet can have, separated by commas. They do not depend on the number of
members, so that a resize needs neither new certificates nor a restart.
*/}}
{{- define "kontiki.hosts" -}}
{{- range $i := until 5 -}}
{{ if $i }},{{ end }}{{ include "kontiki.name" $ }}-{{ $i }}.{{ include "kontiki.domain" $ }}
{{- end -}}
{{- end }}

{{/* The client URLs of those pods, separated by commas. */}}
{{- define "kontiki.endpoints" -}}
https://{{ include "kontiki.hosts" . | replace "," ":2379,https://" }}:2379
{{- end }}

{{/* The data directory of a member. */}}
{{- define "kontiki.dataDir" -}}
/var/lib/kontiki/{{ .Values.restore.token | default "data" }}
{{- end }}

{{/* The peer URL of the member that a restore creates. */}}
{{- define "kontiki.restoredPeerUrl" -}}
https://{{ include "kontiki.name" . }}-0.{{ include "kontiki.domain" . }}:2380
{{- end }}

{{/*
The ID of the cluster that a restore creates. As in etcd, a member's ID is the start of the SHA-1 of its peer URL and
the token, and the cluster's ID is the start of the SHA-1 of that ID in binary. Only urlParse can decode hexadecimal.
*/}}
{{- define "kontiki.restoredClusterId" -}}
{{- $member := print (include "kontiki.restoredPeerUrl" .) .Values.restore.token | sha1sum | trunc 16 -}}
{{ (regexReplaceAll ".." $member "%${0}" | print "#" | urlParse).fragment | sha1sum | trunc 16 }}
{{- end }}

{{/* The name of the Secret with a certificate. The argument is (list ROOT ROLE), for server, peer or client. */}}
{{- define "kontiki.secret" -}}
{{- $root := first . -}}
{{- if eq $root.Values.tls.source "existingSecrets" -}}
{{- if $root.Values.tls.users -}}
{{- fail "tls.users has no effect with tls.source=existingSecrets; issue those certificates from your own CA" -}}
{{- end -}}
{{ get $root.Values.tls.existingSecrets (last .) | required (printf "tls.existingSecrets.%s must name a Secret" (last .)) }}
{{- else -}}
{{ include "kontiki.name" $root }}-{{ last . }}-tls
{{- end -}}
{{- end }}

{{/*
The certificates that the chart issues, by role. Peers have a CA of their own, because anyone who can connect to
the peer port can change all data. The common name of a client certificate is its user name.
*/}}
{{- define "kontiki.certificates" -}}
{{- $name := include "kontiki.name" . -}}
{{- $hosts := splitList "," (include "kontiki.hosts" .) -}}
{{- $service := printf "%s.%s" $name .Release.Namespace -}}
{{- $services := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) -}}
server:
  ca: client
  commonName: {{ $name }}-server
  dnsNames: {{ concat $hosts $services (list "localhost") .Values.tls.extraDnsNames | toJson }}
  ipAddresses: [127.0.0.1]
peer:
  ca: peer
  commonName: {{ $name }}-peer
  dnsNames: {{ toJson $hosts }}
  ipAddresses: []
client:
  ca: client
  commonName: root
  dnsNames: []
  ipAddresses: []
{{- /* No user has this name, so with authentication, the certificate only lets a client log in with a password. */}}
login:
  ca: client
  commonName: {{ $name }}-login
  dnsNames: []
  ipAddresses: []
{{- range .Values.tls.users }}
user-{{ . }}:
  ca: client
  commonName: {{ quote . }}
  dnsNames: []
  ipAddresses: []
{{- end }}
{{- end }}

{{/* The settings that all pods share. The argument is (list ROOT SECCOMP_PROFILE). */}}
{{- define "kontiki.pod" -}}
{{- $values := (first .).Values -}}
# The variables for a Service whose name starts with "etcd" would look like server flags.
enableServiceLinks: false
securityContext:
  {{- with omit $values.podSecurityContext "seccompProfile" }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  seccompProfile:
    {{- with last . }}
    type: Localhost
    localhostProfile: {{ quote . }}
    {{- else }}
    type: RuntimeDefault
    {{- end }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "priorityClassName" }}
{{- with get $values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings that all containers share. */}}
{{- define "kontiki.container" -}}
image: {{ required "image.repository is not set; push Kontiki's image to your registry and give its name" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* The variables that let the client commands in a container connect. The argument is the endpoints. */}}
{{- define "kontiki.clientEnv" -}}
- {name: ETCDCTL_ENDPOINTS, value: {{ quote . }}}
- {name: ETCDCTL_CACERT, value: /etc/kontiki/client/ca.crt}
- {name: ETCDCTL_CERT, value: /etc/kontiki/client/tls.crt}
- {name: ETCDCTL_KEY, value: /etc/kontiki/client/tls.key}
{{- end }}

{{/* The location of the backups, as the backup and restore containers see it. */}}
{{- define "kontiki.backupUrl" -}}
{{- if eq (empty .Values.backup.url) (empty .Values.backup.existingClaim) -}}
{{- fail "set exactly one of backup.url and backup.existingClaim" -}}
{{- end -}}
{{ .Values.backup.url | default "/var/backups/kontiki/cluster" }}
{{- end }}

{{/* Further items of a list, each on a new line. The argument is (list ITEMS INDENTATION). */}}
{{- define "kontiki.items" -}}
{{- with first . }}{{ toYaml . | nindent (last $) }}{{ end -}}
{{- end }}

{{/* A ServiceAccount with a Role of its own. The argument is (list ROOT COMPONENT RULES ANNOTATIONS). */}}
{{- define "kontiki.account" -}}
{{- $root := first . }}
{{- $component := index . 1 }}
{{- $metadata := include "kontiki.metadata" (list $root (printf "-%s" $component) $component) | fromYaml }}
{{- with last . }}{{ $_ := set $metadata "annotations" . }}{{ end -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  {{- index . 2 | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $metadata.name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $metadata.name }}, namespace: {{ quote $metadata.namespace }}}
{{- end }}
