{{- if .Values.networkPolicy.enabled }}
{{- $members := include "kontiki.selector" (list . "member") | fromYaml }}
{{- $release := omit $members "app.kubernetes.io/component" }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kontiki.metadata" (list . "" "member") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ toJson $release }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2380, protocol: TCP}]
      from:
        - podSelector: {matchLabels: {{ toJson $members }}}
    - ports: [{port: 2379, protocol: TCP}]
      from:
        - podSelector: {matchLabels: {{ toJson $release }}}
        {{- include "kontiki.items" (list .Values.networkPolicy.clientsFrom 8) }}
    {{- /* A rule with an empty list of sources would allow everyone. */}}
    {{- with .Values.networkPolicy.metricsFrom }}
    - ports: [{port: 2381, protocol: TCP}]
      from: {{ toJson . }}
    {{- end }}
{{- end }}
