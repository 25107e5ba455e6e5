# Defines the client that a Fluid ThinRuntime runs on each node. The client uses the masters and
# workers of the EFC chart (k8s/chart).
apiVersion: data.fluid.io/v1alpha1
kind: ThinRuntimeProfile
metadata:
  name: efc
spec:
  fileSystemType: fuse.efc-thin
  fuse:
    image: efc.io/efc
    imageTag: 1.0.0
    imagePullPolicy: IfNotPresent
    args: [fluid, run]
    resources: {requests: {cpu: 100m, memory: 256Mi}}
    options:
      # Separate the masters with semicolons, because commas separate options.
      master: efc-master-0.efc-master.efc:7480;efc-master-1.efc-master.efc:7480;efc-master-2.efc-master.efc:7480
    env:
      # The EFC chart stores the node's certificate in this directory.
      - {name: EFC_PKI, value: /run/efc/pki}
      # Distinguishes per-node clients from the sidecars that Fluid injects into pods.
      - {name: POD_ROLE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['role']"}}}
    volumeMounts:
      - {name: efc-run, mountPath: /run/efc, mountPropagation: HostToContainer}
  volumes:
    # Gives access to the node supervisor, which keeps the mount alive when this container exits.
    - {name: efc-run, hostPath: {path: /run/efc, type: DirectoryOrCreate}}
---
# This role lets the clients update the status that `kubectl get dataset` shows for a ThinRuntime.
# The clients run in the dataset's namespace, so bind the role there:
#   kubectl create rolebinding efc-columns --clusterrole=efc-columns \
#     --serviceaccount=NAMESPACE:default -n NAMESPACE
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: efc-columns
rules:
  - apiGroups: [data.fluid.io]
    resources: [datasets/status, thinruntimes/status]
    verbs: [patch]
  # One client at a time holds a Lease, and does the counting.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, create, patch]
