# Values of the chart; values.schema.json checks them. The manual is docs/operate/kubernetes.md.

# The image that `make image` builds. A tag that is a version names the release; otherwise the chart's appVersion does.
image:
  repository: rangedb
  tag: local
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Replicas of each range. Each installation and upgrade sets it in the cluster.
replicationFactor: 3

# For all three kinds of processes:
#   memory     request and limit of the container. `memory_limit` of the process is three quarters of it
#   cpu        request of the container. It has no limit, because throttling delays Raft's heartbeats
#   settings   further settings of docs/reference/settings.md, for example {log.format: json}
placement:
  replicas: 3
  # The id of the member in each pod; default: 1, 2, 3 … A member whose volume is lost needs a new one.
  ids: []
  memory: 512Mi
  cpu: 500m
  volume: {size: 10Gi, storageClass: ""}
  settings: {}
  nodeSelector: {}
  tolerations: []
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
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

gateway:
  replicas: 2
  memory: 1Gi
  cpu: 500m
  service: {type: ClusterIP, annotations: {}}
  settings: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}

# Pods of one kind are spread over zones and machines. With `required`, a pod waits if that is not possible, and
# runs only on machines with the label `topology.kubernetes.io/zone`.
spread: preferred
priorityClassName: ""
clusterDomain: cluster.local
# The SELinux level of all pods, such as s0:c12,c34; default: one that is derived from the name of the namespace.
# `none` sets no level, for clusters that give all pods of a namespace the same one.
seLinuxLevel: ""

tls:
  # chart          jobs of the chart create the certificates, and renew them every month
  # cert-manager   cert-manager does both
  # secrets        the secrets RELEASE-placement-tls, -storage-tls, -gateway-tls and -admin-tls exist already
  # none           no TLS and no logins: every pod that reaches the cluster can change all data
  mode: chart
  # Further names and addresses by which clients reach the gateways.
  hosts: []
  # With `chart`: an image with kubectl, which stores the certificates in secrets.
  kubectlImage: registry.k8s.io/kubectl:v1.34.3
  # With `cert-manager`: the issuer of the servers' certificates; default: a new authority.
  issuerRef: {}

# Creates the authority and the user `admin` if the cluster has none. Tools that render the chart without access to the
# cluster, such as `helm template`, cannot see that: with them, set this to false after the first installation.
bootstrap: true

encryption:
  # A secret whose key `keys` holds the master keys of encryption at rest (docs/operate/encryption.md).
  keySecret: ""

etcd:
  enabled: false
  store: etcd/

backup:
  enabled: false
  # Either s3://BUCKET/PATH and a secret with the AWS_ variables, or a claim that all gateways can write.
  url: ""
  envSecret: ""
  claim: ""
  # A secret whose key `key` holds 64 hexadecimal digits. Without it, backups are not encrypted and have no users.
  keySecret: ""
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
# deploy/operator/crd.yaml. The last three values are fields of its resource, which `kubectl explain rangedb.spec` describes.
operator:
  enabled: false
  # The image that `make operator-image` builds.
  image: rangedb-operator:local
  finaliseImage: ""
  allowDowntime: false
  paused: false
