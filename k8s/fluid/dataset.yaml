# A dataset with two sources, and the runtime that caches it. The claim has the same name as the
# dataset. Fill in the key, both sources, the directory on your SSDs and the sizes. If you use
# another namespace, also change it in the DataLoad.
apiVersion: v1
kind: Secret
metadata: {name: photos-key}
stringData: {id: EDIT, secret: EDIT}
---
apiVersion: data.fluid.io/v1alpha1
kind: Dataset
metadata: {name: photos}
spec:
  # Without this setting, the dataset is mounted read-only.
  accessModes: [ReadWriteMany]
  # Several datasets may have workers on one node.
  placement: Shared
  mounts:
    - mountPoint: s3://photos/train
      name: train
      options: {endpoint: "http://10.0.0.5:9000"}
      encryptOptions:
        - {name: access-key, valueFrom: {secretKeyRef: {name: photos-key, key: id}}}
        - {name: secret-key, valueFrom: {secretKeyRef: {name: photos-key, key: secret}}}
    - mountPoint: nfs://10.0.0.6/labels
      name: labels
      readOnly: true
---
apiVersion: data.fluid.io/v1alpha1
kind: CacheRuntime
metadata: {name: photos}
spec:
  runtimeClassName: efc-1.0.0
  master: {replicas: 3}
  worker:
    replicas: 2
    tieredStore:
      levels:
        - processMemory: {quota: 8Gi}
        - hostPath: {paths: [/ssd/efc], quotas: [500Gi]}
---
apiVersion: data.fluid.io/v1alpha1
kind: DataLoad
metadata: {name: photos}
spec:
  dataset: {name: photos, namespace: default}
  target: [{path: /train}]
---
apiVersion: v1
kind: Pod
metadata: {name: photos-reader}
spec:
  containers:
    - name: reader
      image: efc.io/efc:1.0.0
      command: [sh, -c, ls -l /photos/train && sleep 3600]
      volumeMounts: [{name: photos, mountPath: /photos}]
  volumes: [{name: photos, persistentVolumeClaim: {claimName: photos}}]
