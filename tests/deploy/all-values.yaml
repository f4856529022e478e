# Values that turn on the optional parts of the chart, so that chart.sh validates them.
image:
  tag: test
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
  pullSecrets: [registry]
members: 5
quotaBytes: 8589934592
autoCompactionRetention: "0"
extraArgs: [--metrics=extensive]
extraEnv: [{name: ETCD_LOG_LEVEL, value: debug}]
extraEnvFrom: [{configMapRef: {name: settings}}]
extraVolumes: [{name: jwt, secret: {secretName: jwt}}]
extraVolumeMounts: [{name: jwt, mountPath: /etc/jwt}]
auth: {enabled: true, existingSecret: passwords, existingSecretKey: root}
topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: DoNotSchedule}]
networkPolicy: {enabled: true}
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
  users: [shop, "1"]
  certManager:
    issuerRef: {kind: ClusterIssuer, name: internal}
backup:
  enabled: true
  url: s3://bucket/prefix
  envSecret: bucket
  serviceAccountName: backup
  snapshotInterval: 1d2h30m
  extraArgs: [--command-timeout=10s]
  recipients: [age1first, age1second]
  extraEnv: [{name: SSL_CERT_FILE, value: /etc/bucket/ca.crt}]
  extraVolumes: [{name: bucket-ca, configMap: {name: bucket-ca}}]
  extraVolumeMounts: [{name: bucket-ca, mountPath: /etc/bucket}]
restore:
  identitySecret: backup-key
  extraArgs: [--allow-older-users]
monitoring:
  enabled: true
  labels: {release: prometheus}
  runbookBaseUrl: https://git.example.com/kontiki/blob/main/
  dashboard: true
