{{- if .Values.restore.running }}
{{- $name := include "kontiki.name" . }}
{{- $restore := .Values.restore }}
{{- $token := required "restore.token must be set to a name that no earlier restore has used" $restore.token }}
{{- /* Without a fixed point, the members could restore different revisions. */}}
{{- if eq (empty $restore.revision) (empty $restore.time) }}
{{- fail "set exactly one of restore.revision and restore.time" }}
{{- end }}
{{- range $i := until (int .Values.members) }}
---
# The Job creates a new data directory beside the old one, and deletes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kontiki.metadata" (list $ (printf "-%d-%s" $i $token) "restore") | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "kontiki.selector" (list $ "restore") | nindent 8 }}
    spec:
      {{- include "kontiki.pod" (list $ "") | nindent 6 }}
      {{- with $.Values.backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "kontiki.container" $ | nindent 10 }}
          command: [/usr/local/bin/kontiki, backup, restore]
          args:
            - {{ printf "--from=%s" (include "kontiki.backupUrl" $) | quote }}
            {{- if $restore.time }}
            - {{ printf "--to-time=%s" $restore.time | quote }}
            {{- else }}
            - --to-revision={{ int64 $restore.revision }}
            {{- end }}
            {{- include "kontiki.identityArgs" $ | nindent 12 }}
            {{- range $restore.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - {name: MEMBER, value: {{ $name }}-{{ $i }}}
          {{- with $.Values.backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ toJson $.Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kontiki}
            - {name: tmp, mountPath: /tmp}
            {{- if $.Values.backup.existingClaim }}
            - {name: backups, mountPath: /var/backups/kontiki, readOnly: true}
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-{{ $i }}}
        - name: tmp
          emptyDir: {}
        {{- with $.Values.backup.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
{{- end }}
{{- end }}
