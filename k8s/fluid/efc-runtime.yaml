# A dataset on an Alibaba Cloud NAS, its EFCRuntime, a network policy, and a pod that mounts it. Fill
# in the address of the NAS and the directory.
apiVersion: data.fluid.io/v1alpha1
kind: Dataset
metadata: {name: models}
spec:
  accessModes: [ReadWriteMany]
  placement: Shared
  mounts:
    - {mountPoint: "nfs://EDIT.cn-hangzhou.nas.aliyuncs.com:/EDIT", name: models}
---
apiVersion: data.fluid.io/v1alpha1
kind: EFCRuntime
metadata: {name: models}
spec:
  replicas: 1
  # A network policy cannot protect pods on the host network.
  master: {networkMode: ContainerNetwork, version: {image: efc.io/efc, imageTag: 1.0.0-root}}
  worker:
    networkMode: ContainerNetwork
    version: {image: efc.io/efc, imageTag: 1.0.0-root}
    resources: {requests: {cpu: 250m}}
  fuse:
    networkMode: ContainerNetwork
    version: {image: efc.io/efc, imageTag: 1.0.0-root}
    resources: {requests: {cpu: 100m, memory: 256Mi}}
  tieredstore:
    levels: [{mediumtype: MEM, path: /dev/shm, quota: 8Gi}]
---
# The runtime's pods have no authentication, so only they may reach each other.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: models}
spec:
  podSelector: {matchLabels: {app: efc, release: models}}
  policyTypes: [Ingress]
  ingress: [{from: [{podSelector: {matchLabels: {app: efc, release: models}}}]}]
---
apiVersion: v1
kind: Pod
metadata: {name: models-reader}
spec:
  containers:
    - name: reader
      image: efc.io/efc:1.0.0
      command: [sh, -c, ls -l /models && sleep 3600]
      volumeMounts: [{name: models, mountPath: /models}]
  volumes: [{name: models, persistentVolumeClaim: {claimName: models}}]
