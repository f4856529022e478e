{{- $name := include "kontiki.name" . }}
{{- $selector := dict "matchLabels" (include "kontiki.selector" (list . "member") | fromYaml) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kontiki.metadata" (list . "" "member") | nindent 2 }}
spec:
  serviceName: {{ $name }}-members
  replicas: {{ ternary 0 .Values.members .Values.restore.running }}
  # No member is ready before a majority runs, so they must start together. Updates still go one by one.
  podManagementPolicy: Parallel
  # The leader counts a member as healthy only after it has been connected for five seconds.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "kontiki.selector" (list . "member") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kontiki.selector" (list . "member") | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "kontiki.pod" (list . .Values.ioUringSeccompProfile) | nindent 6 }}
      automountServiceAccountToken: false
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        {{- range . }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $selector) | toJson }}
        {{- end }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- $term := dict "topologyKey" .Values.antiAffinity.topologyKey "labelSelector" $selector }}
          {{- if .Values.antiAffinity.required }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toYaml $term | indent 14 | trim }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- toYaml $term | nindent 16 }}
          {{- end }}
      containers:
        - name: kontiki
          {{- include "kontiki.container" . | nindent 10 }}
          command: [/usr/local/bin/kontiki, chart, start]
          args:
            - --name=$(MEMBER)
            - --data-dir={{ include "kontiki.dataDir" . }}
            - --bootstrap-file=/etc/kontiki/state/bootstrap
            - --endpoints={{ include "kontiki.endpoints" . }}
            - --
            - --advertise-client-urls=https://$(MEMBER).{{ include "kontiki.domain" . }}:2379
            - --listen-client-urls=https://0.0.0.0:2379
            - --listen-peer-urls=https://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --cert-file=/etc/kontiki/server/tls.crt
            - --key-file=/etc/kontiki/server/tls.key
            - --trusted-ca-file=/etc/kontiki/server/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/etc/kontiki/peer/tls.crt
            - --peer-key-file=/etc/kontiki/peer/tls.key
            - --peer-trusted-ca-file=/etc/kontiki/peer/ca.crt
            - --peer-client-cert-auth
            - --quota-backend-bytes={{ int64 .Values.quotaBytes }}
            - --auto-compaction-retention={{ .Values.autoCompactionRetention }}
            - --kontiki-auto-clear-nospace
            - --kontiki-io-backend={{ if .Values.ioUringSeccompProfile }}auto{{ else }}epoll{{ end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: MEMBER
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- include "kontiki.clientEnv" "https://127.0.0.1:2379" | nindent 12 }}
            {{- include "kontiki.items" (list .Values.extraEnv 12) }}
          {{- with .Values.extraEnvFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          # /livez does not need a quorum, so an outage of other members does not restart this one.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kontiki}
            - {name: state, mountPath: /etc/kontiki/state, readOnly: true}
            {{- range list "server" "peer" "client" }}
            - {name: {{ . }}-tls, mountPath: /etc/kontiki/{{ . }}, readOnly: true}
            {{- end }}
            {{- include "kontiki.items" (list .Values.extraVolumeMounts 12) }}
      volumes:
        # The hook creates this ConfigMap. A member with data starts without it.
        - name: state
          configMap: {name: {{ $name }}-state, optional: true}
        {{- range list "server" "peer" "client" }}
        - name: {{ . }}-tls
          secret: {secretName: {{ include "kontiki.secret" (list $ .) | quote }}, defaultMode: 0440}
        {{- end }}
        {{- include "kontiki.items" (list .Values.extraVolumes 8) }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kontiki.metadata" (list . "" "member") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "kontiki.selector" (list . "member") | nindent 6 }}
