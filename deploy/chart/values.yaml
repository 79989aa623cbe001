# Only `bucket` has to be set. docs/run/KUBERNETES.md is the guide.

# s3://BUCKET, gs://BUCKET or az://ACCOUNT/CONTAINER, each with a /PREFIX if you like.
bucket: ""
# These values are for Google and Azure, too.
s3:
  # The URL of the bucket's server. Empty for AWS, Google and Azure themselves.
  endpoint: ""
  region: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or with AZURE_STORAGE_KEY. Without
  # it the servers use the role of their service account, or of their machine.
  secret: ""
  # Annotations of the servers' service account, such as eks.amazonaws.com/role-arn.
  annotations: {}

# Further buckets, each shown as a top-level directory. After each install and upgrade, a hook runs
# `ebb bucket add` for each entry. It removes no bucket. Only `path` and `url` are required:
#   - path: /models
#     url: s3://open-models
#     endpoint: ""          # not taken from s3.endpoint
#     region: ""
#     credentials: ""       # an entry of credentials.secret; default: the servers' own identity
#     readOnly: false
#     uid: 0                # the owner of files whose objects record none
#     gid: 0
#     options: []           # further options of `ebb bucket add`, such as --sse=AES256
buckets: []
credentials:
  # A Secret with a file for each login, in its cloud's own format: an AWS profile `[default]`,
  # Google's JSON, or lines with Azure's variables. Metadata servers and data nodes mount it.
  secret: ""
  # The entry for `bucket`, such as a key of Google's. Default: as the values of `s3` say.
  name: ""

# The image that `scripts/image` or the Dockerfile has made.
image: ebbtide:0.3.0
imagePullSecrets: []
# A Secret with the cluster's key as its entry `key`, 64 hexadecimal digits. Without it the chart
# makes one. Set it, and driver.secret, if Helm can't read the cluster, as under Argo CD: else each
# sync would make another key.
secret: ""
# The labels of the machines that may run the pods with the key: all but the driver's two. Use a
# label below node-restriction.kubernetes.io/, which a machine can't give itself.
serverNodeSelector: {}
clusterDomain: cluster.local

meta:
  # 1, 3 or 5. The number can be raised later, and not lowered.
  voters: 3
  # Metadata shards, 1 to 64. Each has a leader of its own, and the claims are spread over them.
  # Each needs 256Mi of the pod's memory limit. The number can't be changed later.
  shards: 1
  # Each server's volume. The metadata keeps 130,000 files for each Gi. To raise the size or change
  # the class later, run deploy/change-disks first.
  size: 10Gi
  storageClass: ""
  # Further keys of meta.toml (docs/run/CONFIG.md), such as `timings: {flush_after_ms: 1000}`.
  config: {}
  pod:
    # Each Gi of the memory limit allows 4,096 clients, divided by `shards` (docs/run/SIZING.md).
    resources: {requests: {cpu: 100m, memory: 512Mi}, limits: {memory: 1Gi}}

data:
  # `auto`: the load decides, from `min` to `max`. Or a number.
  nodes: auto
  min: 0
  max: 8
  # How many nodes keep a copy of each write, until the bucket has it.
  copies: 2
  # Placement groups, 1 to 4096. A core of a data node needs one to have work, so the default fits
  # 100 nodes of 16 cores. The number can't be changed later.
  groups: 2048
  # The size and class of each node's volume, which keeps the cache when the pod is replaced. A
  # local NVMe disk is best. To change either later, run deploy/change-disks first.
  size: 50Gi
  storageClass: ""
  # true: at most one node on a machine. false: nodes are spread over the machines, and may share
  # one.
  onePerMachine: false
  # Time in which a pod that is told to stop hands its data over.
  handOverSeconds: 570
  # true: the chart installs a seccomp profile that allows io_uring. false: the nodes use the
  # container runtime's default profile. If that forbids io_uring, they use threads in its place.
  ownSeccompProfile: true
  # Further keys of data.toml.
  config: {}
  # Each `pod` may have resources, nodeSelector, tolerations, affinity and priorityClassName.
  pod:
    # Each Gi of the memory limit allows 2,700 connections. A client has up to three to each core.
    resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 1Gi}}

controller:
  # One replica is active. The others wait to take over. The provisioner has as many.
  replicas: 2
  pod:
    resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 256Mi}}

driver:
  # A second release in the cluster needs another name, and another class.
  name: csi.ebbtide.dev
  storageClass: ebbtide
  # What becomes of a volume's files when its claim is deleted: Delete or Retain. Without a value, a
  # new class gets Retain, and an existing class keeps its policy.
  reclaimPolicy: ""
  # The plugin is privileged, so it needs a namespace that allows that.
  pluginNamespace: kube-system
  kubelet: /var/lib/kubelet
  # The kubelet's `podLogsDir`. The plugin reads no log, but sees there which pod is the mounter.
  podLogs: /var/log/pods
  # A Secret in the release's namespace and in the plugin's. Each machine can read it, so it must
  # have only the entry `mounter`, 64 hexadecimal digits. It is needed if `secret` is set.
  secret: ""
  # How long a pod's token is valid. It is renewed while the pod runs. So pods keep their volumes
  # for nearly this long while the API server or the provisioner is away.
  tokenSeconds: 604800
  # Other images for the standard sidecars, which `image` contains, too.
  sidecars: {provisioner: "", resizer: "", registrar: ""}
  # A cache of clean file data on each machine (docs/use/CACHE.md). A size in Gi or Ti, such as
  # 100Gi, turns it on. Without a hostPath it is an emptyDir, and ends with the mounter's pod.
  # With `passthrough`, the kernel reads wholly cached files by itself, and all pods of a machine
  # share their pages. Such a reader keeps the bytes that it opened.
  cache: {size: "", hostPath: "", passthrough: false}
  # The number of mounts that share the mounter's memory request. Each may take its part, but at
  # least 256Mi. A mount with more memory, up to 4Gi, has more data in flight.
  mountsPerMachine: 4
  # For the plugin and the mounter. The resources are the mounter's. A memory limit would also count
  # the pages of models that it reads ahead.
  pod:
    resources: {requests: {cpu: 50m, memory: 256Mi}}
    tolerations: [{operator: Exists}]

gateway:
  # The gateway also serves the web page. With 0 there is no gateway and no page.
  replicas: 1
  # Time in which a pod that is told to stop finishes its multipart uploads.
  handOverSeconds: 570
  # Further keys of gateway.toml (docs/use/GATEWAY.md).
  config: {}
  pod:
    resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 1Gi}}

serviceMonitor:
  # The ServiceMonitor is made only where the Prometheus operator is installed.
  enabled: true
  labels: {}

networkPolicy:
  # Only the chart's pods, pods with the label ebbtide.dev/client, and the peers in `from` reach the
  # servers.
  enabled: true
  from: []

uninstall:
  # `helm uninstall` flushes all files. It fails if the flush makes no progress for this time.
  timeoutSeconds: 60
  # It also fails if the flush has not ended after this time. Helm's --timeout must be longer; its
  # default is 5 minutes.
  deadlineSeconds: 240
