{{- if .Values.restore.running }}
{{- $name := include "kontiki.name" . }}
{{- $restore := .Values.restore }}
{{- $token := required "restore.token must be set to a name that no earlier restore has used" $restore.token }}
{{- if and $restore.revision $restore.time }}
{{- fail "set only one of restore.revision and restore.time" }}
{{- end }}
{{- $peerUrl := include "kontiki.restoredPeerUrl" . }}
# The Job restores the first member as a cluster of one, which the others join later. It creates a new data directory
# beside the old one, and deletes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kontiki.metadata" (list . (printf "-0-%s" $token) "restore") | nindent 2 }}
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        {{- include "kontiki.selector" (list . "restore") | nindent 8 }}
    spec:
      {{- include "kontiki.pod" (list . "") | nindent 6 }}
      automountServiceAccountToken: false
      {{- with .Values.backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      restartPolicy: Never
      containers:
        - name: restore
          {{- include "kontiki.container" . | nindent 10 }}
          command: [/usr/local/bin/kontiki, backup, restore]
          args:
            - {{ printf "--from=%s" (include "kontiki.backupUrl" .) | quote }}
            {{- if $restore.time }}
            - {{ printf "--to-time=%s" $restore.time | quote }}
            {{- else if $restore.revision }}
            - --to-revision={{ int64 $restore.revision }}
            {{- end }}
            - --name={{ $name }}-0
            - --data-dir={{ include "kontiki.dataDir" . }}
            - --initial-advertise-peer-urls={{ $peerUrl }}
            - --initial-cluster={{ $name }}-0={{ $peerUrl }}
            - --initial-cluster-token={{ $token }}
            {{- /* The value is absent after an upgrade from an earlier chart with --reuse-values. */}}
            {{- if eq (toString $restore.autoBumpRevision) "false" }}
            - --auto-bump-revision=false
            {{- else }}
            - --auto-bump-revision
            {{- end }}
            {{- if $restore.identitySecret }}
            - --identity=/etc/kontiki/age/identity
            {{- end }}
            {{- range $restore.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with .Values.backup.extraEnv }}
          env: {{ toJson . }}
          {{- end }}
          {{- with .Values.backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kontiki}
            - {name: tmp, mountPath: /tmp}
            {{- if $restore.identitySecret }}
            - {name: age, mountPath: /etc/kontiki/age, readOnly: true}
            {{- end }}
            {{- if .Values.backup.existingClaim }}
            - {name: backups, mountPath: /var/backups/kontiki, readOnly: true}
            {{- end }}
            {{- include "kontiki.items" (list .Values.backup.extraVolumeMounts 12) }}
      volumes:
        - name: data
          persistentVolumeClaim: {claimName: data-{{ $name }}-0}
        - name: tmp
          emptyDir: {}
        {{- with $restore.identitySecret }}
        - name: age
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.backup.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- include "kontiki.items" (list .Values.backup.extraVolumes 8) }}
{{- end }}
