# Mounts a NAS directory in a single pod, without a PersistentVolume. The chart's
# `inlineSources` must list the directory.
apiVersion: v1
kind: Pod
metadata: {name: inline, namespace: default}
spec:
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
          source: nfs://nas/export/data
          # These are the same options as for `efc mount -o`.
          options: readahead=64MiB
