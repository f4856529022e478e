# docs/guides/helm.md in Kontiki's repository explains how to install, restore and repair a cluster.

image:
  # Required. There is no public image, so push the image of a release to your own registry.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # A digest such as sha256:0123..., which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # The names of Secrets with credentials for the registry.
  pullSecrets: []

# The number of members: 1, 3 or 5. An upgrade that changes it adds or removes one member at a time.
members: 3

# The DNS domain of the Kubernetes cluster. It cannot be changed after the installation.
clusterDomain: cluster.local

# The storage quota in bytes. A full store can exceed it by a reserve of a fifth. The volume should be four times as large
# as the quota, which includes that reserve. Size the memory for the keys that fit into both.
quotaBytes: 2147483648

# How much history is kept. Keep this also under kube-apiserver, which cannot compact during a NOSPACE alarm.
autoCompactionRetention: 1h

# Further server flags, such as --metrics=extensive.
extraArgs: []

# Further entries for env, envFrom, volumes and volumeMounts in the pods of the members.
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

auth:
  # Creates the user root and enables authentication. Setting this back to false does not disable it.
  enabled: false
  # The password of root. Set either this or existingSecret.
  rootPassword: ""
  # The name of a Secret that holds the password, and its key in that Secret.
  existingSecret: ""
  existingSecretKey: password

storage:
  # An upgrade can raise the size if the storage class allows volume expansion.
  size: 8Gi
  # An empty name selects the default class.
  className: ""

# Do not set a CPU limit. The kernel enforces it by pausing the process, which can cause leader elections.
# The members derive their limit on client memory from limits.memory. Without it, clients can take up to 3 GiB.
# The smallest supported limits.memory is 128Mi.
resources:
  requests:
    cpu: 500m
    memory: 1Gi

# The default seccomp profile of container runtimes blocks io_uring, so the members use epoll. To use io_uring,
# install deploy/host/seccomp.json on each node, and give its path relative to the kubelet's seccomp directory.
ioUringSeccompProfile: ""

# The user and groups of all pods. On OpenShift, which assigns them itself, set the three IDs to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch

antiAffinity:
  # If this is false, members may share a node when there are too few nodes. Use that only for tests.
  required: true
  # Use topology.kubernetes.io/zone to place each member in a zone of its own.
  topologyKey: kubernetes.io/hostname

# Constraints for the pods of the members. A constraint without a labelSelector gets the one for those pods.
topologySpreadConstraints: []

networkPolicy:
  # Lets only members reach the peer port. Outgoing connections are not restricted.
  enabled: false
  # Who else may reach the client port and the metrics, as in the `from` of a NetworkPolicy. An empty list allows
  # nobody. The defaults allow clients in this namespace, and Prometheus in any namespace.
  clientsFrom: [{podSelector: {}}]
  metricsFrom: [{namespaceSelector: {}}]

controller:
  # The resources of the pod that adds members, and of the hook that removes them.
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
  # How long the hook repeats a step, such as the removal of a member, before the upgrade fails.
  stepTimeout: 1m

# These three settings apply to all pods.
nodeSelector: {}
tolerations: []
priorityClassName: ""

# Annotations for the pods of the members.
podAnnotations: {}

tls:
  # The source of the certificates: generated, certManager or existingSecrets. The value generated needs access
  # to the cluster while the chart is rendered, so it does not work with `helm template` or Argo CD.
  source: generated
  # How long the certificates of servers, peers and clients are valid. The CAs are valid for ten years.
  validityDays: 365
  # Further DNS names under which clients reach the cluster.
  extraDnsNames: []
  # The user names of applications. For each, the Secret NAME-user-USER-tls holds a certificate with that name. With
  # auth.enabled, it has only the permissions that you give to the user.
  users: []
  certManager:
    # The issuer of the server and client certificates, such as {kind: ClusterIssuer, name: internal}. Everyone
    # who can get a certificate from it can connect. By default, the chart creates a CA for this cluster.
    issuerRef: {}
  # The names of three Secrets, each with the keys tls.crt, tls.key and ca.crt.
  existingSecrets:
    server: ""
    peer: ""
    # The certificate of root, for the chart's own pods.
    client: ""

backup:
  enabled: false
  # A URL such as s3://bucket/prefix. Set either this or existingClaim.
  url: ""
  # The name of a PersistentVolumeClaim that holds the backups.
  existingClaim: ""
  # The name of a Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # The name of an existing ServiceAccount that grants access to the bucket.
  serviceAccountName: ""
  snapshotInterval: 1h
  retain: 24h
  # The public age keys, such as age1..., to which the backups are encrypted.
  recipients: []
  extraArgs: []
  # Further entries for env, volumes and volumeMounts in the pods that back up and restore.
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  resources:
    requests:
      cpu: 100m
      memory: 512Mi

restore:
  # While this is true, the members and the backup are stopped, and a Job restores the backup.
  running: false
  # A name that is new for each restore. It is the cluster token and the name of the data directory, so it must
  # keep its value after the restore.
  token: ""
  # The point to restore: either a revision, or a time such as 2026-01-31T12:00:00Z. The default is the newest state.
  revision: 0
  time: ""
  # Start above every revision that the backup has seen, so that watchers and caches read their keys again. Turn this
  # off only to give --bump-revision in extraArgs, or if no client has seen a revision of the cluster.
  autoBumpRevision: true
  # For an encrypted backup, the name of a Secret whose key `identity` holds the private age key.
  identitySecret: ""
  # Further flags of `kontiki backup restore`.
  extraArgs: []

monitoring:
  # Creates PodMonitors and a PrometheusRule. This needs the Prometheus Operator.
  enabled: false
  # The labels by which your Prometheus selects those resources.
  labels: {}
  # The URL under which a browser shows the root of Kontiki's repository, such as
  # https://git.example.com/kontiki/blob/main. With it, each alert has a runbook_url. Without it, each has the
  # annotation runbook, which is a path in the repository.
  runbookBaseUrl: ""
  # Creates a ConfigMap with the label grafana_dashboard, which Grafana's sidecar loads.
  dashboard: false
