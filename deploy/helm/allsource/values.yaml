# See docs/operating/kubernetes.md.

image:
  # Required: where you pushed the image of deploy/docker/Dockerfile.
  repository: ""
  # By default, the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The number of pods. A higher number adds members. Before you lower it, remove the last members with
# `allsource cluster remove`. If one of them cannot run to confirm that, set scaleDownTo to the new number.
# A value of scaleDownTo confirms one upgrade, or an install that leaves old volumes unused.
replicas: 3
scaleDownTo: 0

# The number of nodes in each pod: one for each core that it requests. 0 runs one node without the setting.
# Once it is set, it can be lowered to 1 but not to 0. A cluster has at most 64 nodes.
processes: 0

# `helm upgrade` refuses to restart pods while an earlier one is not ready, or with settings that would keep
# them out of the cluster. The message names the revision that overrides this for one upgrade.
forceRevision: 0

# `helm upgrade` first checks the new values in a pod. That needs quota for one more pod, and the rights to
# list, watch, create, patch and delete pods, and to list ConfigMaps.
upgradeCheck:
  enabled: true

# The zone that each pod runs in, by its number, such as [a, b, c, a]. The replicas of a partition go to
# different zones. This does not place the pods: topologySpreadConstraints does.
zones: []

# A Secret with the keys `secret` and `client-secret`, and during a rotation `previous-secret` and
# `previous-client-secret`. By default the chart generates one and keeps it across upgrades. That needs
# access to the cluster, so set this if you deploy the output of `helm template`, as Argo CD does.
existingSecret: ""

tls:
  # A Secret with nodes-ca.pem, and POD.pem and POD.key for each pod. Setting it turns on TLS.
  # With `processes`, it also needs POD-2.pem, POD-2.key and so on.
  existingSecret: ""
  # Whether that Secret also has clients-ca.pem, for client certificates.
  clientCertificates: false

users:
  # A Secret with users.yaml, which has the users and their namespaces. Setting it turns on authentication.
  existingSecret: ""
  # Instead of that Secret, the text of the file: `--set-file users.file=users/users.yaml`. An upgrade
  # checks it first, and restarts no pod for a change. `helm rollback` brings revoked tokens back.
  file: ""

# Allows a cluster without TLS or without users.
insecure: false

# Further settings of the config file: see docs/reference/configuration.md. A change restarts the pods one
# at a time. `partitions` and `cluster_name` cannot change after the first start.
config:
  partitions: 32
  # How long a pod may be down before its replicas move to other pods, and how long it runs on an empty
  # volume before the cluster refills it. `never` turns both off.
  # reassign_after: 30m
  log:
    format: json

# Host names that HTTP clients use besides those of the Services, such as the name of an ingress.
allowedHosts: []
clusterDomain: cluster.local

# Kubernetes does not let an upgrade change these.
persistence:
  size: 20Gi
  storageClass: ""

# The kubelet evicts pods if less than this share of its disk is free. If a pod's volume is on that disk, as a
# local path often is, its nodes leave that share free. A volume with its own file system is used in full.
eviction:
  thresholdPercent: 15

service:
  annotations: {}

backup:
  # Setting it creates a CronJob: s3://BUCKET/PREFIX, or with existingClaim a directory below /backups.
  destination: ""
  existingClaim: ""
  # A Secret whose keys become variables, such as AWS_ACCESS_KEY_ID.
  existingSecret: ""
  serviceAccountName: ""
  schedule: "30 4 * * *"
  # The backups of this weekday (1 is Monday, in UTC) are full ones. 0 means never.
  fullOnDay: 7
  # Each backup is read back, and replaces a damaged chain.
  verify: true
  # Also those of a restore. By default, the pod requests a tenth of a core and 256 MiB.
  resources: {}

# For `helm install`: fills the new volumes from a backup, once.
restore:
  # The old release's backup.destination. The new release needs another one. Options of `allsource restore`
  # may follow, as in "s3://backups/shop --until 2026-01-31T12:00:00Z".
  source: ""
  # By default, those of `backup`.
  existingClaim: ""
  existingSecret: ""
  serviceAccountName: ""

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  # The labels by which your Prometheus selects it.
  labels: {}
  # Required with users: a Secret whose key `token` is an access token with the role `ops`.
  existingSecret: ""

# The shipped alerts, for the nodes of this release. Needs serviceMonitor.
prometheusRule:
  enabled: false
  # The labels by which your Prometheus selects it.
  labels: {}

# Admits only the pods of this release and the peers below, each as in a NetworkPolicy's `from`.
networkPolicy:
  enabled: false
  # For example [{podSelector: {matchLabels: {app: shop}}}]. List an ingress controller too.
  clients: []
  # These reach only the HTTP ports.
  monitoring: []

# The pod of `helm test`. With `helm template`, pass --skip-tests.
helmTest:
  enabled: false

# See docs/operating/sizing.md.
resources:
  requests:
    cpu: "2"
    memory: 2Gi

# How long a node may take to open its store before it is restarted.
startupSeconds: 1800

shutdown:
  # How long a deleted pod keeps running while a quorum depends on it.
  waitSeconds: 1800
  # How long it then keeps serving, so that the Service's proxies stop using it first.
  delaySeconds: 5

antiAffinity:
  # `required` never puts two pods into one topology domain. `preferred` does if it has no choice.
  mode: required
  topologyKey: kubernetes.io/hostname

# As in a pod's spec. By default, labelSelector selects the pods of this release.
topologySpreadConstraints: []

# Set a field to null where the platform assigns it, as OpenShift does with the ids.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

extraEnv: []
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
