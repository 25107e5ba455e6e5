# The image that `./run image` builds.
image:
  repository: efc.io/efc
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Kubelet's root directory. Use /var/lib/k0s/kubelet on k0s, and
# /var/snap/microk8s/common/var/lib/kubelet on microk8s.
kubeletDir: /var/lib/kubelet
# A directory on each node for data that must outlive the pods: the masters' state, the mounts'
# binaries and logs, files waiting to be uploaded, and the disk cache. It must allow running
# programs, which /var on Container-Optimized OS does not.
hostDir: /var/lib/efc

# One of error, warn, info, debug or trace.
logLevel: info

# Variables for all containers that reach a store, such as HTTPS_PROXY, NO_PROXY or AWS_CA_BUNDLE.
env: []
# Their further volumes. Mounts outlive their pod, so keep a file that they need in a hostPath.
volumes: []
volumeMounts: []
# For all pods.
podLabels: {}
podAnnotations: {}

# Selects who issues the certificates with which masters, workers and mounts authenticate:
#   helm          Helm issues them during installation. They are valid for ten years.
#   cert-manager  cert-manager issues and renews them.
#   manual        You create the Secrets beforehand (see docs/guides/security.md).
# Do not use `helm` with tools that render the chart without cluster access, such as Argo CD. Every
# render would create new certificates.
certificates: helm

masters:
  # Either 1 or 3. Three masters tolerate the loss of one.
  replicas: 3
  # The storage class for the masters' state (datasets, provisioned volumes and their limits).
  # Without one, each master keeps its state in hostDir, and its pod returns to the same node.
  # `helm upgrade` cannot change this setting.
  storageClass: ""
  # On a busy node, a master gets only the CPU time that it requests (see docs/guides/sizing.md).
  resources:
    requests: {cpu: 250m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# Runs `efc backup` on a schedule. Use a lifecycle rule of the bucket to delete old backups.
backup:
  # For example s3://bucket/backups. If empty, no backups are made.
  to: ""
  # In the format of cron.
  schedule: "17 * * * *"
  # Options of the bucket, for example endpoint=http://10.0.0.5:9000 or secret=role
  options: ""
  # The name of a Secret in the release's namespace, with the keys akId and akSecret.
  secret: ""
  # Instead of a Secret: a service account with a cloud role (IRSA or RRSA). Add secret=oidc above.
  serviceAccount: ""

# Runs `efc sync` on a schedule (see docs/guides/sync.md). The workers copy the files. For example:
#   images:
#     schedule: "0 * * * *"
#     args: [dataset://images, --mirror, --delete]
#     envSecret: ""       # a Secret of environment variables, such as AWS_ACCESS_KEY_ID
#     secrets: []         # Secrets with akId and akSecret, for secret=dir:/etc/efc/keys/NAME
#     serviceAccount: ""  # for a cloud role
#     memoryLimit: 2Gi
syncs: {}

# Serves the datasets over S3 and WebHDFS on port 7490 (see docs/guides/gateway.md).
gateway:
  replicas: 0
  # The name of a Secret of type kubernetes.io/tls. Without one, set noTls.
  tlsSecret: ""
  noTls: false
  # The name of a Secret whose entry `keys` has the clients' keys. Without one, set anonymous.
  keysSecret: ""
  anonymous: false
  # Mount options. Add rw to allow writing.
  options: ""
  # The credentials for the stores: a Secret of environment variables, such as AWS_ACCESS_KEY_ID, or
  # a service account with a cloud role.
  envSecret: ""
  serviceAccount: ""
  # The gateway has the rights of this user.
  uid: 65532
  gid: 65532
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 4Gi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

workers:
  # The sizes of the memory tier and of the disk tier on each node.
  cacheMemory: 1GiB
  cacheSize: 10GiB
  # Encrypts the disk cache. Changing this setting empties the cache.
  encrypt: false
  # The most that each worker sends to other hosts per second, for example 2GiB. Set it a little
  # below the speed of the link. The weights of `efc share` need it.
  bandwidth: ""
  # By default, every node that matches `nodeSelector` runs a worker. With autoscaling, only as many
  # do as the readers need. It needs `monitoring.podMonitor` and an adapter for custom metrics.
  autoscaling:
    enabled: false
    min: 2
    max: 16
    # What each worker should send on average, as a Kubernetes quantity.
    bytesPerSecond: 1Gi
  resources:
    requests: {cpu: 250m, memory: 2Gi}
    limits: {memory: 3Gi}
  # A service account with a cloud role, for datasets whose secret is `oidc`.
  serviceAccount: ""
  nodeSelector: {}
  # The cache belongs on the nodes that train. These are the clouds' taints for such nodes.
  tolerations:
    - {key: nvidia.com/gpu, operator: Exists}
    - {key: amd.com/gpu, operator: Exists}
    - {key: aws.amazon.com/neuron, operator: Exists}
    - {key: google.com/tpu, operator: Exists}
    - {key: cloud.google.com/gke-spot, operator: Exists}
    - {key: kubernetes.azure.com/scalesetpriority, operator: Exists}
    - {key: sku, value: gpu}
  affinity: {}
  priorityClassName: ""

mounts:
  # The combined memory limit for all processes of one mount.
  memoryLimit: 4GiB
  # Mounts run outside any pod. These requests of the pod that starts them keep room for one mount
  # on each node.
  resources:
    requests: {cpu: 100m, memory: 1Gi}
  nodeSelector: {}
  tolerations: [{operator: Exists}]
  affinity: {}
  priorityClassName: ""

controller:
  # The controller provisions volumes for claims. With 1 replica, new claims wait while its node is
  # down. With 2, the replica on another node takes over within seconds. Use 0 if you do not need
  # dynamic provisioning.
  replicas: 1
  # The Secrets in the release's namespace that your own StorageClasses name. The controller can
  # read only these and `claims.secret`.
  secrets: []
  # The images of the standard Kubernetes CSI sidecars.
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.1.0
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  priorityClassName: ""

# Configures the StorageClasses efc-training, efc-serving and efc-checkpoint. Each claim gets its
# own directory in the source.
claims:
  # For example s3://bucket/claims or nfs://server/export/claims. If empty, no classes are created.
  source: ""
  # Mount options, for example endpoint=http://10.0.0.5:9000
  options: ""
  # The name of a Secret in the release's namespace that holds the bucket's credentials.
  secret: ""
  pathPattern: ${pvc.namespace}/${pvc.name}-${pv.name}
  # What to do with the directory of a deleted claim: delete, keep or archive (NAS only).
  onDelete: delete

# The sources that any pod may mount as an inline volume without a key, with all that is below them.
# For example: ["nfs://nas/export/public", "s3://public endpoint=http://minio:9000"]
inlineSources: []

# A volume with the attribute `roleArn` needs no Secret. The driver exchanges the token of the pod's
# service account for the role's keys.
workloadIdentity:
  # The token service for roles whose ARN starts with `arn:`, such as a regional one or MinIO.
  # Defaults to https://sts.amazonaws.com.
  awsEndpoint: ""
  # The token service for Alibaba Cloud's roles. Defaults to https://sts.aliyuncs.com.
  alibabaEndpoint: ""
  # This cluster's provider on Alibaba Cloud, acs:ram::ACCOUNT:oidc-provider/ack-rrsa-CLUSTER.
  oidcProviderArn: ""

# A volume with the attribute `sidecar: "true"` is served by a sidecar container in the pod that
# uses it. Kubernetes 1.36 and later inject the sidecar into pods that define such a volume inline,
# or that have the annotation `csi.efc.io/sidecar: "true"`.
sidecars:
  # Enables a webhook that also injects the sidecar into pods that use such a volume through a
  # claim. The webhook works on Kubernetes 1.29 and later.
  webhook: false
  # The resources of the sidecar container.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}

monitoring:
  # Scrapes masters, workers and gateways, and adds alerts. Needs the Prometheus operator.
  podMonitor: false

networkPolicy: true
