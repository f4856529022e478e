# Values that turn on the optional parts of the chart, so that chart.sh validates them.
image: {tag: test, pullSecrets: [registry]}
members: 5
quotaBytes: 8589934592
autoCompactionRetention: "0"
extraArgs: [--metrics=extensive]
storage: {size: 24Gi, className: fast}
ioUringSeccompProfile: profiles/kontiki.json
podSecurityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
antiAffinity: {required: false, topologyKey: topology.kubernetes.io/zone}
nodeSelector: {disk: fast}
tolerations: [{key: dedicated, operator: Exists}]
priorityClassName: high
podAnnotations: {example.com/owner: storage}
tls:
  source: certManager
  extraDnsNames: [etcd.example.com]
  certManager:
    issuerRef: {kind: ClusterIssuer, name: internal}
backup:
  enabled: true
  url: s3://bucket/prefix
  envSecret: bucket
  serviceAccountName: backup
  snapshotInterval: 1d2h30m
  extraArgs: [--command-timeout=10s]
restore:
  extraArgs: [--mark-compacted]
monitoring:
  enabled: true
  labels: {release: prometheus}
  dashboard: true
