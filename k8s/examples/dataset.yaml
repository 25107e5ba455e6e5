# Lets one service account read the dataset `imagenet`, and mounts the dataset in one of its pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: read-imagenet}
rules:
  - apiGroups: [efc.io]
    resources: [datasets]
    resourceNames: [imagenet]
    # Add `write` to allow volumes without `readOnly: true`.
    verbs: [read]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: trainer-reads-imagenet}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: read-imagenet}
subjects:
  - {kind: ServiceAccount, name: trainer, namespace: default}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: trainer, namespace: default}
---
apiVersion: v1
kind: Pod
metadata: {name: trainer, namespace: default}
spec:
  serviceAccountName: trainer
  containers:
    - name: reader
      image: efc.io/efc:1.0.0
      command: [sh, -c, ls -l /data && sleep 3600]
      volumeMounts: [{name: data, mountPath: /data}]
  volumes:
    - name: data
      csi:
        driver: csi.efc.io
        readOnly: true
        volumeAttributes:
          source: dataset://imagenet
