{{- define "kontiki.controllerRules" -}}
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [{{ . }}-state]
  verbs: [get, patch]
{{- end }}
{{- $name := include "kontiki.name" . }}
{{- $auth := .Values.auth }}
{{- if and $auth.enabled (eq (empty $auth.rootPassword) (empty $auth.existingSecret)) }}
{{- fail "set exactly one of auth.rootPassword and auth.existingSecret" }}
{{- else if and (not $auth.enabled) (or $auth.rootPassword $auth.existingSecret) }}
{{- fail "a password for root has no effect unless auth.enabled is true" }}
{{- end }}
{{ include "kontiki.account" (list . "controller" (include "kontiki.controllerRules" $name) dict) }}
{{- if $auth.rootPassword }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "kontiki.metadata" (list . "-root" "controller") | nindent 2 }}
data:
  {{ quote $auth.existingSecretKey }}: {{ b64enc $auth.rootPassword | quote }}
{{- end }}
{{- if not .Values.restore.running }}
---
# The controller adds missing members as learners, promotes them, and enables authentication.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kontiki.metadata" (list . "-controller" "controller") | nindent 2 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "kontiki.selector" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kontiki.selector" (list . "controller") | nindent 8 }}
    spec:
      {{- include "kontiki.pod" (list . "") | nindent 6 }}
      serviceAccountName: {{ $name }}-controller
      containers:
        - name: controller
          {{- include "kontiki.container" . | nindent 10 }}
          command: [/usr/local/bin/kontiki, chart, control]
          args:
            - --statefulset={{ $name }}
            {{- if $auth.enabled }}
            - --root-password-file=/etc/kontiki/root/{{ $auth.existingSecretKey }}
            {{- end }}
          env:
            {{- include "kontiki.clientEnv" (include "kontiki.endpoints" .) | nindent 12 }}
          # With this probe, `helm --wait` also waits until authentication is enabled.
          readinessProbe:
            tcpSocket: {port: 2381}
            periodSeconds: 5
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: client-tls, mountPath: /etc/kontiki/client, readOnly: true}
            {{- if $auth.enabled }}
            - {name: root, mountPath: /etc/kontiki/root, readOnly: true}
            {{- end }}
      volumes:
        - name: client-tls
          secret: {secretName: {{ include "kontiki.secret" (list . "client") | quote }}, defaultMode: 0440}
        {{- if $auth.enabled }}
        # The controller reports a missing Secret, and still manages the members.
        - name: root
          secret:
            secretName: {{ $auth.existingSecret | default (printf "%s-root" $name) | quote }}
            items: [{key: {{ quote $auth.existingSecretKey }}, path: {{ quote $auth.existingSecretKey }}}]
            defaultMode: 0440
            optional: true
        {{- end }}
{{- end }}
