{{- if and .Values.backup.enabled (not .Values.restore.running) }}
{{- $endpoints := slice (include "kontiki.endpoints" . | splitList ",") 0 (int .Values.members) }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kontiki.metadata" (list . "-backup" "backup") | nindent 2 }}
spec:
  replicas: 1
  # Only one process should write to the backup location at a time.
  strategy:
    type: Recreate
  selector:
    matchLabels:
      {{- include "kontiki.selector" (list . "backup") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kontiki.selector" (list . "backup") | nindent 8 }}
    spec:
      {{- include "kontiki.pod" (list . "") | nindent 6 }}
      automountServiceAccountToken: false
      {{- with .Values.backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      containers:
        - name: backup
          {{- include "kontiki.container" . | nindent 10 }}
          command: [/usr/local/bin/kontiki, backup, run]
          args:
            - {{ printf "--to=%s" (include "kontiki.backupUrl" .) | quote }}
            - --snapshot-interval={{ .Values.backup.snapshotInterval }}
            - --retain={{ .Values.backup.retain }}
            - --listen-metrics=0.0.0.0:2381
            {{- if .Values.restore.token }}
            - --new-cluster-id={{ include "kontiki.restoredClusterId" . }}
            {{- end }}
            {{- range .Values.backup.recipients }}
            - {{ printf "--recipient=%s" . | quote }}
            {{- end }}
            {{- range .Values.backup.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- include "kontiki.clientEnv" (join "," $endpoints) | nindent 12 }}
            {{- include "kontiki.items" (list .Values.backup.extraEnv 12) }}
          {{- with .Values.backup.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: metrics, containerPort: 2381}
          # With this probe, `helm --wait` fails if the backup cannot write to its location.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          resources: {{ toJson .Values.backup.resources }}
          volumeMounts:
            - {name: client-tls, mountPath: /etc/kontiki/client, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.backup.existingClaim }}
            - {name: backups, mountPath: /var/backups/kontiki}
            {{- end }}
            {{- include "kontiki.items" (list .Values.backup.extraVolumeMounts 12) }}
      volumes:
        - name: client-tls
          secret: {secretName: {{ include "kontiki.secret" (list . "client") | quote }}, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
        {{- with .Values.backup.existingClaim }}
        - name: backups
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- include "kontiki.items" (list .Values.backup.extraVolumes 8) }}
{{- end }}
