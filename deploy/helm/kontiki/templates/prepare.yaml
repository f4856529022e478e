{{- define "kontiki.prepareRules" -}}
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [{{ . }}-state]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  resourceNames:
    {{- range until 5 }}
    - data-{{ $ }}-{{ . }}
    {{- end }}
  verbs: [get, patch]
- apiGroups: [apps]
  resources: [statefulsets]
  resourceNames: [{{ . }}]
  verbs: [get, delete]
- apiGroups: [batch]
  resources: [jobs]
  verbs: [get]
{{- end }}
{{- $name := include "kontiki.name" . }}
{{- $hook := dict "helm.sh/hook" "pre-install,pre-upgrade,pre-rollback" }}
{{- $_ := set $hook "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{ include "kontiki.account" (list . "prepare" (include "kontiki.prepareRules" $name) $hook) }}
---
# This hook rejects unsafe changes, enlarges the volumes, and removes members before their pods disappear.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kontiki.metadata" (list . "-prepare" "prepare") | nindent 2 }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "kontiki.selector" (list . "prepare") | nindent 8 }}
    spec:
      {{- include "kontiki.pod" (list . "") | nindent 6 }}
      serviceAccountName: {{ $name }}-prepare
      restartPolicy: Never
      containers:
        - name: prepare
          {{- include "kontiki.container" . | nindent 10 }}
          command: [/usr/local/bin/kontiki, chart, prepare]
          args:
            - --statefulset={{ $name }}
            - --members={{ .Values.members }}
            - --volume-size={{ .Values.storage.size }}
            - --step-timeout={{ .Values.controller.stepTimeout }}
            {{- with .Values.restore.token }}
            - --restore-token={{ . }}
            {{- end }}
            {{- if .Values.restore.running }}
            - --restoring
            {{- end }}
          env:
            {{- include "kontiki.clientEnv" (include "kontiki.endpoints" .) | nindent 12 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            - {name: client-tls, mountPath: /etc/kontiki/client, readOnly: true}
      volumes:
        # The Secret does not exist before the first installation.
        - name: client-tls
          secret: {secretName: {{ include "kontiki.secret" (list . "client") | quote }}, defaultMode: 0440, optional: true}
