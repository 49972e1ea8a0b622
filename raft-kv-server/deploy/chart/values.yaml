# Number of members: 3 tolerate one failure, 5 tolerate two. Add members only with `helm upgrade`, because
# `kubectl scale` does not update the list with which they find each other.
replicaCount: 3

image:
  # `cargo xtask package` builds the image localhost/raft-kv. There is none to download yet.
  repository: localhost/raft-kv
  # Default: the version of the chart's raft-kv.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Secret whose key `token` has the cluster token, as created by `raft-kv token generate`. By default,
# the chart creates one and keeps it.
tokenSecret: ""

# Settings of the members, as in the configuration file. Numbers need quotes. For example:
#   snapshot-rate: 50MiB
#   log: debug
# If pods have only IPv6 addresses:
#   listen-addr: "[::]:2380"
#   etcd-addr: "[::]:2379"
#   metrics-addr: "[::]:2381"
settings: {}

# Secrets with files for the settings. `unlock: my-secret` mounts my-secret at /etc/raft-kv/unlock.
# With autolock, use this name and set `unlock-key-file`: new members and the chart's jobs need the key.
secrets: {}

# Secret with `tls.crt`, `tls.key` and `ca.crt`, as cert-manager creates it. Members then present this
# certificate to etcd clients, and accept client certificates of its CA, too.
certificateSecret: ""

storage:
  # The volume of each member. The data of keys is limited by the quota, which is 8 GiB by default.
  size: 20Gi
  # Default: the cluster's default class. Prefer local SSDs: every write waits for the disk.
  storageClassName: null

# An archive with all changes of the last days, from which any point in time can be restored.
backup:
  # Secret whose key `key` has the encryption key, as created by `raft-kv backup key`. By default,
  # there are no backups.
  keySecret: ""
  keep: 14d
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
  # Object storage for the archive, such as s3://backups/production. By default, it is on a volume.
  url: ""
  # Secret with the provider's environment variables, such as AWS_REGION and AWS_ACCESS_KEY_ID.
  environmentSecret: ""
  # ConfigMap whose key `ca.crt` has the CAs that the provider's certificate is verified with. The
  # image contains none, so this is required for HTTPS.
  caConfigMap: ""
  # The volume, if there is no `url`.
  size: 20Gi
  # Prefer storage that all machines can reach, on other disks than those of the members.
  storageClassName: null

# A member sizes its caches and budgets for its memory limit.
resources:
  requests:
    cpu: 250m
    memory: 1Gi
  limits:
    memory: 1Gi

# The Service for etcd clients.
service:
  type: ClusterIP
  annotations: {}

# Members are spread over the machines, and over the zones if possible.
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}

# In OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

# Accept connections only from these clients: a list as in `from` of a NetworkPolicy. By default, all
# pods of the namespace are clients.
networkPolicy:
  enabled: false
  clients:
    - podSelector: {}

# These need the Prometheus operator.
monitoring:
  serviceMonitor: false
  # The alerts that the documentation describes.
  rules: false
  # Labels by which Prometheus selects both, such as `release: prometheus`.
  labels: {}
