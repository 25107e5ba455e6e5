# A bucket that many pods read and write. Fill in the key, the bucket and the endpoint.
apiVersion: v1
kind: Secret
metadata: {name: images-key, namespace: default}
stringData: {akId: ID, akSecret: SECRET}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: images}
spec:
  # Kubernetes requires a capacity, but EFC ignores it here.
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  mountOptions: [endpoint=http://10.0.0.5:9000]
  csi:
    driver: csi.efc.io
    volumeHandle: images
    volumeAttributes: {source: "s3://bucket/images"}
    nodePublishSecretRef: {name: images-key, namespace: default}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: images, namespace: default}
spec:
  storageClassName: ""
  volumeName: images
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: reader, namespace: default}
spec:
  # Objects in a bucket have no owner, so only root can write unless fsGroup is set.
  securityContext: {fsGroup: 65532}
  containers:
    - name: reader
      image: efc.io/efc:1.0.0
      command: [sh, -c, ls -l /images && sleep 3600]
      volumeMounts: [{name: images, mountPath: /images}]
  volumes: [{name: images, persistentVolumeClaim: {claimName: images}}]
