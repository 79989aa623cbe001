# Only `bucket` has to be set. docs/KUBERNETES.md is the guide.

# s3://BUCKET or s3://BUCKET/PREFIX
bucket: ""
s3:
  # Of a server other than AWS.
  endpoint: ""
  region: ""
  # A Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Without it the servers use the role
  # of their service account, or of their machine.
  secret: ""
  # For that service account, such as eks.amazonaws.com/role-arn.
  annotations: {}

# As `scripts/image` or the Dockerfile has made it.
image: ebbtide:0.1.0
imagePullSecrets: []
# A Secret with the entries `key` and `mounter`, 64 hexadecimal digits each, in the release's
# namespace and in the plugin's. Without it the chart makes one. Set it if Helm can't read the
# cluster, as under Argo CD: else each sync would make another key.
secret: ""
clusterDomain: cluster.local

meta:
  # 1, 3 or 5. The number can be raised later, and not lowered.
  voters: 3
  size: 10Gi
  storageClass: ""
  # Further keys of meta.toml (docs/OPERATIONS.md), such as `timings: {flush_after_ms: 1000}`.
  config: {}
  pod:
    resources: {requests: {cpu: 100m, memory: 512Mi}, limits: {memory: 1Gi}}

data:
  # `auto`: the load decides, from `min` to `max`. Or a number.
  nodes: auto
  min: 0
  max: 8
  # Nodes that have each write until the bucket has it.
  copies: 2
  # Of each node's volume: best a local NVMe disk. Sizes and classes can't be changed later.
  size: 50Gi
  storageClass: ""
  # true: at most one node on a machine. false: as few as can be.
  onePerMachine: false
  # Time in which a pod that is told to stop hands its data over.
  handOverSeconds: 570
  # false: the runtime's default profile, if that allows io_uring.
  ownSeccompProfile: true
  # Further keys of data.toml.
  config: {}
  # Each `pod` may have resources, nodeSelector, tolerations, affinity and priorityClassName.
  pod:
    resources: {requests: {cpu: 250m, memory: 512Mi}, limits: {memory: 1Gi}}

controller:
  # One works, and the others wait.
  replicas: 2
  pod:
    resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 256Mi}}

driver:
  # A second release in the cluster needs another name, and another class.
  name: csi.ebbtide.dev
  storageClass: ebbtide
  # What becomes of a volume's files when its claim is deleted: Delete or Retain.
  reclaimPolicy: Delete
  # The plugin is privileged, so it needs a namespace that allows that.
  pluginNamespace: kube-system
  kubelet: /var/lib/kubelet
  # Other images for the standard sidecars, which `image` contains, too.
  sidecars: {provisioner: "", resizer: "", registrar: ""}
  # For the plugin and the mounter. The resources are the mounter's: up to 256 MiB for each mount.
  # A limit would also count the pages of models that it reads ahead.
  pod:
    resources: {requests: {cpu: 50m, memory: 256Mi}}
    tolerations: [{operator: Exists}]

gateway:
  # It also serves the web page. 0: neither.
  replicas: 1
  # Further keys of gateway.toml (docs/GATEWAY.md).
  config: {}
  pod:
    resources: {requests: {cpu: 50m, memory: 128Mi}, limits: {memory: 1Gi}}

serviceMonitor:
  # It is made only where the Prometheus operator is installed.
  enabled: true
  labels: {}

networkPolicy:
  # Only the chart's pods, those with the label ebbtide.dev/client, and these peers reach the servers.
  enabled: true
  from: []

uninstall:
  # `helm uninstall` fails when the bucket has taken nothing for so long,
  patienceSeconds: 60
  # and after so long in any case. Helm's --timeout must be longer; its default is 5 minutes.
  deadlineSeconds: 240
