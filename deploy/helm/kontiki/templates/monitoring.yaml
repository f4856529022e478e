{{- if .Values.monitoring.enabled }}
{{- $monitors := dict "member" "" }}
{{- if .Values.backup.enabled }}
{{- $_ := set $monitors "backup" "-backup" }}
{{- end }}
{{- range $component, $suffix := $monitors }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "kontiki.metadata" (list $ $suffix "monitoring") | nindent 2 }}
    {{- with $.Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "kontiki.selector" (list $ $component) | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # The name of a pod survives a restart, but its address does not.
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
{{- end }}
{{- /* The Prometheus Operator names the job of a PodMonitor NAMESPACE/NAME. */}}
{{- $job := printf "job=\"%s/%s" .Release.Namespace (include "kontiki.name" .) }}
{{- /* A snapshot is overdue after three intervals, but not before three hours. */}}
{{- $seconds := 0 }}
{{- range regexFindAll "[0-9]+[a-z]+" .Values.backup.snapshotInterval -1 }}
{{- $unit := get (dict "ms" 0 "s" 1 "m" 60 "h" 3600 "d" 86400) (regexFind "[a-z]+" .) }}
{{- $seconds = add $seconds (mul (atoi (regexFind "[0-9]+" .)) $unit) }}
{{- end }}
{{- $overdue := printf "3 * %d" (max 3600 $seconds) }}
{{- $rules := .Files.Get "monitoring/alerts.yaml" | replace "job=\"kontiki" $job | replace "3 * 3600" $overdue }}
{{- with .Values.monitoring.runbookBaseUrl }}
{{- $rules = replace "runbook: " (printf "runbook_url: %s/" (trimSuffix "/" .)) $rules }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "kontiki.metadata" (list . "" "monitoring") | nindent 2 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    {{- range (fromYaml $rules).groups }}
    {{- if or $.Values.backup.enabled (ne .name "kontiki-backup") }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- end }}
