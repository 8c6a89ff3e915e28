# Values of the chart; values.schema.json checks them. The manual is docs/operate/kubernetes.md.
# `enabled` and `global` are accepted for a chart that depends on this one, and have no effect here.

# The names of all objects begin with the cluster's name, which stands as NAME below. It is that of the Helm release,
# RELEASE-nameOverride, or fullnameOverride. A name of more than 36 characters is shortened. A cluster keeps its first name.
nameOverride: ""
fullnameOverride: ""

# The image that `make image` builds. A tag that is a version names the release; otherwise the chart's appVersion does,
# which also replaces an empty tag.
image:
  repository: rangedb
  tag: local
  pullPolicy: IfNotPresent
imagePullSecrets: []

# small      three or more pods, each a whole `rangedb-cli server`. Their values are under `server`; of those under
#            `placement`, `storage` and `gateway`, only `gateway.service` applies
# separate   placement, storage nodes and gateways have pods of their own
# A cluster keeps its first form.
form: separate

# Replicas of each range. Each installation and upgrade sets it in the cluster.
replicationFactor: 3

# For all four kinds of processes:
#   memory     request and limit of the container, such as 1.5Gi. `memory_limit` of the process is three quarters of it
#   cpu        request of the container. By default it has no limit, because throttling delays Raft's heartbeats
#   settings   further settings of docs/reference/settings.md, for example {log.format: json}
#   extra…     further items of `env`, `volumes` and `volumeMounts`
#   resources  further requests and limits, except for memory, for example {limits: {cpu: 4}}
#   affinity   a `podAntiAffinity` in it replaces that of the chart
server:
  replicas: 3
  # `replicas` may be lowered only to this number. Set it after the servers above it are removed, and to 0 when
  # `replicas` rises again.
  removedTo: 0
  engine: rocksdb
  memory: 1Gi
  cpu: 500m
  volume: {size: 10Gi, storageClass: ""}
  settings: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  resources: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}

placement:
  replicas: 3
  # The id of the member in each pod; default: 1, 2, 3 … A member whose volume is lost needs a new one.
  ids: []
  # The data folder within each volume. Only a recovery changes it.
  folder: placement
  memory: 512Mi
  cpu: 500m
  volume: {size: 10Gi, storageClass: ""}
  settings: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  resources: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}

storage:
  replicas: 3
  # Without the operator, `replicas` may be lowered only to this number. Set it after the nodes above it are drained,
  # and to 0 when `replicas` rises again.
  drainedTo: 0
  engine: rocksdb
  memory: 4Gi
  cpu: "1"
  volume: {size: 100Gi, storageClass: ""}
  settings: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  resources: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}

gateway:
  replicas: 2
  memory: 1Gi
  cpu: 500m
  service: {type: ClusterIP, annotations: {}}
  settings: {}
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  resources: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}

# Each container of a job requests 10m and 64Mi, and is limited to 256Mi, unless `resources` has other amounts. An empty
# `nodeSelector`, `tolerations` or `affinity` stands for that of `gateway`, or in the small form of `server`.
jobs:
  resources: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}

# For every object that the chart renders; the labels also for pods. Selectors and claims get neither.
commonLabels: {}
commonAnnotations: {}

# The account of servers, and of the jobs that do not call Kubernetes. The other jobs and the operator have their own.
serviceAccount:
  create: false
  # Default: with `create` the name of the cluster, otherwise the namespace's default account.
  name: ""
  annotations: {}

# Fields that replace the chart's in all pods and containers. `runAsUser`, `runAsGroup` and `fsGroup` default to 65532.
podSecurityContext: {}
containerSecurityContext: {}
# Sets no default for these three or for `seLinuxLevel`. The cluster must assign a user and an `fsGroup`, as OpenShift does.
assignedIds: false

# Pods of one kind are spread over zones and machines. With `required`, a pod waits if that is not possible, and
# runs only on machines with the label `topology.kubernetes.io/zone`.
spread: preferred
# For pods without a class of their own.
priorityClassName: ""
clusterDomain: cluster.local
# The SELinux level of all pods, such as s0:c12,c34; default: one that is derived from the name of the namespace.
# `none` sets no level, for clusters that give all pods of a namespace the same one.
seLinuxLevel: ""

tls:
  # chart          jobs of the chart create the certificates, and renew them every month
  # cert-manager   cert-manager does both
  # secrets        the secrets NAME-placement-tls, -storage-tls, -gateway-tls and -admin-tls exist already;
  #                in the small form NAME-server-tls and -admin-tls
  # none           no TLS and no logins: every pod that reaches the cluster can change all data
  mode: chart
  # Further names and addresses by which clients reach the gateways.
  hosts: []
  # With `cert-manager`: the issuer of the servers' certificates; default: a new authority.
  issuerRef: {}

# Creates the authority and the user `admin` if the cluster has none.
bootstrap: true

# For docs/operate/kubernetes-recovery.md: names of pods, such as db-server-0. ALL PODS OF THEIR KIND STOP, and a pod
# POD-maintenance mounts the volume of each named one.
maintenance: []

encryption:
  # A secret whose key `keys` holds the master keys of encryption at rest (docs/operate/encryption.md).
  keySecret: ""

etcd:
  enabled: false
  store: etcd/

backup:
  # These values replace the schedule of the cluster, which has only one.
  enabled: false
  # Either s3://BUCKET/PATH and a secret with the AWS_ variables, or a claim that all gateways can write.
  url: ""
  envSecret: ""
  claim: ""
  # A secret whose key `key` holds 64 hexadecimal digits.
  keySecret: ""
  # Accepts backups without that key, which have plain values and no users.
  unencrypted: false
  full: 24h
  log: true
  keep: 7d

monitoring:
  # A PodMonitor and a PrometheusRule, for the Prometheus operator. The rules cover all clusters of a Prometheus.
  podMonitor: false
  rules: false
  # ConfigMaps with the label `grafana_dashboard`, for Grafana's sidecar.
  dashboards: false
  # Labels by which Prometheus selects the first two.
  labels: {}

# The operator drains nodes, upgrades by the rules of `admin upgrade check`, and replaces lost volumes. It needs
# deploy/operator/crd.yaml.
operator:
  enabled: false
  # The image that `make operator-image` builds.
  image: rangedb-operator:local
  # Three fields of its resource, which `kubectl explain rangedb.spec` describes.
  finaliseImage: ""
  allowDowntime: false
  paused: false
  # For its pod, with the same defaults as `jobs`.
  resources: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}
