# One bucket as two volumes: a pod writes through the first, and a pod on another node reads through the second.
# Fill in the words in capitals. The Secret `bucket-key` must exist.
apiVersion: v1
kind: PersistentVolume
metadata: {name: bucket-rwx}
spec:
  # Kubernetes requires a capacity, but EFC ignores it here.
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteMany]
  mountOptions: ["endpoint=ENDPOINT"]
  csi:
    driver: csi.efc.io
    volumeHandle: bucket-rwx
    volumeAttributes: {source: "s3://BUCKET/shared"}
    nodePublishSecretRef: {name: bucket-key, namespace: default}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: bucket-rox}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadOnlyMany]
  mountOptions: ["endpoint=ENDPOINT"]
  csi:
    driver: csi.efc.io
    volumeHandle: bucket-rox
    volumeAttributes: {source: "s3://BUCKET/shared"}
    nodePublishSecretRef: {name: bucket-key, namespace: default}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: bucket-rwx, namespace: default}
spec:
  storageClassName: ""
  volumeName: bucket-rwx
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: bucket-rox, namespace: default}
spec:
  storageClassName: ""
  volumeName: bucket-rox
  accessModes: [ReadOnlyMany]
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer, namespace: default, labels: {app: two-volumes}}
spec:
  # A bucket's files belong to root, so other users need fsGroup to write.
  securityContext: {runAsUser: 1000, fsGroup: 1000}
  terminationGracePeriodSeconds: 1
  containers:
    - name: writer
      image: IMAGE
      command: [sleep, "3600"]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: bucket-rwx}}]
---
apiVersion: v1
kind: Pod
metadata: {name: reader, namespace: default, labels: {app: two-volumes}}
spec:
  securityContext: {runAsUser: 2000}
  terminationGracePeriodSeconds: 1
  affinity:
    podAntiAffinity:
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: two-volumes}}}
  containers:
    - name: reader
      image: IMAGE
      command: [sleep, "3600"]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes: [{name: data, persistentVolumeClaim: {claimName: bucket-rox}}]
