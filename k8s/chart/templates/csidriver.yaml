apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.efc.io
  labels:
    {{- include "efc.labels" (dict "root" . "part" "csi") | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: true
  # The driver checks this token before a pod mounts a dataset through an inline volume.
  tokenRequests: [{audience: csi.efc.io}]
  # The driver applies fsGroup itself. Kubelet would do so by changing every file.
  fsGroupPolicy: None
  volumeLifecycleModes: [Persistent, Ephemeral]
  seLinuxMount: false
