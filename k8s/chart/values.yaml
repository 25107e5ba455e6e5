# The image that `./run image` builds.
image:
  repository: efc.io/efc
  # Default: the version of the chart.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# Kubelet's directory: /var/lib/k0s/kubelet on k0s, /var/snap/microk8s/common/var/lib/kubelet on microk8s.
kubeletDir: /var/lib/kubelet
# A directory of each node, for what has to outlive the pods: programs and logs of mounts, files on their way to a
# bucket, the disk cache. Programs must be allowed to run from there (not so in /var on Container-Optimized OS).
hostDir: /var/lib/efc

# What is logged: error, warn, info, debug or trace.
logLevel: info

# Who makes the certificates by which masters, workers and mounts know each other:
#   helm          when the chart is installed, for ten years
#   cert-manager  which also renews them
#   nobody        the Secrets are there already (docs/SECURITY.md)
# With a tool that renders the chart without the cluster, such as Argo CD, `helm` would make others each time.
certificates: helm

masters:
  # 1 or 3. Three go on when one of them is gone.
  replicas: 3
  # Storage class for their state. Without one a master that loses its pod is filled by the others, and what they know
  # (datasets, and the volumes of claims with their limits) is lost when all pods are deleted at once.
  storageClass: ""
  resources:
    requests: {cpu: 50m, memory: 128Mi}
    limits: {memory: 1Gi}
  nodeSelector: {}
  tolerations: []

workers:
  # The cache of each node.
  memory: 1GiB
  disk: 10GiB
  # Encrypt what is cached on disks. The cache is empty after a change of this.
  encrypt: false
  resources:
    requests: {cpu: 100m, memory: 2Gi}
    limits: {memory: 3Gi}
  nodeSelector: {}
  tolerations: []

mounts:
  # Memory that all processes of one mount may have together. They do not run in a pod, so leave room on the nodes.
  memoryLimit: 4GiB
  nodeSelector: {}
  tolerations: [{operator: Exists}]

controller:
  # It makes the volumes for claims, which wait while its node is away. With 2, on different nodes, another one takes over
  # within seconds. 0 for a cluster without claims of StorageClasses.
  replicas: 1
  # Kubernetes' own companions of a driver.
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.1.0
  resources:
    requests: {cpu: 10m, memory: 64Mi}
    limits: {memory: 512Mi}
  nodeSelector: {}
  tolerations: []

# The StorageClasses efc-training, efc-serving and efc-checkpoint. Each claim gets a directory of this source.
claims:
  # For example s3://bucket/claims or nfs://server/export/claims. Without it there are no classes.
  source: ""
  # Mount options, for example endpoint=http://10.0.0.5:9000
  options: ""
  # Secret in the namespace of the release, with the key of the bucket.
  secret: ""
  pathPattern: ${pvc.namespace}/${pvc.name}-${pv.name}
  # What becomes of the directory: delete, keep or, on a NAS, archive.
  onDelete: delete

# Volumes with the attribute `sidecar: "true"` are served by a container of their pod. Kubernetes 1.36 and later add it to pods
# that describe such a volume themselves, or have the annotation csi.efc.io/sidecar: "true".
sidecars:
  # The webhook also adds it to pods that have such a volume by a claim, and does so in any Kubernetes from 1.29 on.
  webhook: false
  # Of the container.
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 1Gi}

monitoring:
  # Needs the Prometheus operator.
  podMonitor: false

networkPolicy: true
