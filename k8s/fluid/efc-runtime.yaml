# A dataset on an Alibaba Cloud NAS, its EFCRuntime, and a pod that mounts it. Fill in the
# address of the NAS and the directory.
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
