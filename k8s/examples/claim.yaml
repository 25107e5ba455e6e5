# A claim gets its own directory, with the requested size as its quota. Set `claims.source` in the
# chart's values first.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: checkpoints, namespace: default}
spec:
  storageClassName: efc-checkpoint
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 100Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer, namespace: default}
spec:
  containers:
    - name: writer
      image: efc.io/efc:1.0.0
      command: [sh, -c, df -h /checkpoints && date >/checkpoints/started && sleep 3600]
      volumeMounts: [{name: checkpoints, mountPath: /checkpoints}]
  volumes: [{name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}]
