# A Job whose volume is served by an unprivileged sidecar container. The sidecar's memory, CPU and
# log belong to the pod, and the node only mounts the volume. Fill in the key, the bucket and the
# endpoint.
apiVersion: v1
kind: Secret
metadata: {name: results-key, namespace: default}
stringData: {akId: EDIT, akSecret: EDIT}
---
# A sidecar receives the node's certificate, so its pod needs permission to read all datasets.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: read-all-datasets}
rules: [{apiGroups: [efc.io], resources: [datasets], verbs: [read]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: sidecar-reads-all-datasets}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: read-all-datasets}
subjects: [{kind: ServiceAccount, name: sidecar, namespace: default}]
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: sidecar, namespace: default}
---
apiVersion: batch/v1
kind: Job
metadata: {name: sidecar, namespace: default}
spec:
  template:
    spec:
      serviceAccountName: sidecar
      restartPolicy: Never
      # Gives the sidecar time to flush all writes after the other containers have exited.
      terminationGracePeriodSeconds: 150
      initContainers:
        # The sidecar starts first, so that the volume is ready for all other containers. It exits
        # last, after it has flushed all writes.
        - name: efc-sidecar
          image: efc.io/efc:1.0.0
          args: [sidecar]
          restartPolicy: Always
          startupProbe:
            exec: {command: [/usr/bin/efc, sidecar, --check]}
            periodSeconds: 1
            failureThreshold: 120
          # Kubernetes restarts a hung sidecar while the rest of the pod keeps running.
          livenessProbe:
            exec: {command: [/usr/bin/efc, sidecar, --check]}
            timeoutSeconds: 10
          securityContext:
            runAsUser: 65534
            runAsGroup: 65534
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: [{name: efc-sidecar, mountPath: /run/efc}]
      containers:
        - name: writer
          image: efc.io/efc:1.0.0
          command: [sh, -c, date > /data/result]
          volumeMounts: [{name: data, mountPath: /data}]
      volumes:
        # Do not rename this volume. The driver uses its name to find the sidecar.
        - {name: efc-sidecar, emptyDir: {}}
        - name: data
          csi:
            driver: csi.efc.io
            nodePublishSecretRef: {name: results-key}
            volumeAttributes:
              source: s3://bucket/results
              # fs_group is the writer's group. Without it, only root can write.
              options: endpoint=http://10.0.0.5:9000,fs_group=65532
              sidecar: "true"
