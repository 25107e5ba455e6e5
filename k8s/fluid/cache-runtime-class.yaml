# Defines the pods that a Fluid CacheRuntime runs (Fluid 1.1, alpha). Fluid applies changes in a
# class to existing runtimes, so each EFC version has its own class. The quotas in `tieredStore`
# determine how much memory the workers use.
#
# The certificates come from the Secrets efc-pki-ROLE in the dataset's namespace (see
# docs/guides/fluid.md). Without these Secrets, connections are not encrypted.
apiVersion: data.fluid.io/v1alpha1
kind: CacheRuntimeClass
metadata:
  name: efc-1.0.0
fileSystemType: fuse.efc-cache
topology:
  master:
    service: {headless: {}}
    # The master gets its certificate here. EFC_PKI holds a client certificate for the commands that
    # Fluid runs in this pod.
    options: {pki: /etc/efc/master}
    executionEntries:
      mountUFS: {command: [/usr/bin/efc, fluid, mount-ufs], timeout: 20}
      reportSummary: {command: [/usr/bin/efc, fluid, report-summary], timeout: 20}
    template:
      spec:
        containers:
          - name: master
            image: efc.io/efc:1.0.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}, {name: EFC_INSECURE, value: "true"}]
            # Fluid gives up on a dataset if a master is not ready, so this probe only checks that
            # there is a leader.
            readinessProbe:
              httpGet: {path: /healthz, port: 7481}
              periodSeconds: 5
            volumeMounts:
              - {name: state, mountPath: /var/lib/efc}
              - {name: run, mountPath: /run/efc}
              - {name: master, mountPath: /etc/efc/master}
              - {name: pki, mountPath: /etc/efc/pki}
        volumes:
          - {name: master, secret: {secretName: efc-pki-master, optional: true}}
          - {name: pki, secret: {secretName: efc-pki-client, optional: true}}
          # A master that loses its state recovers it from the other masters.
          - {name: state, emptyDir: {}}
          - {name: run, emptyDir: {medium: Memory}}
  worker:
    service: {headless: {}}
    template:
      spec:
        # A stopping worker leaves the ring, and keeps serving until its clients have noticed.
        terminationGracePeriodSeconds: 45
        containers:
          - name: worker
            image: efc.io/efc:1.0.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}, {name: EFC_INSECURE, value: "true"}]
            readinessProbe:
              httpGet: {path: /healthz, port: 7101}
              periodSeconds: 5
            securityContext: {runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: pki, mountPath: /etc/efc/pki}
        volumes:
          - {name: pki, secret: {secretName: efc-pki-worker, optional: true}}
  client:
    dependencies:
      secretMount: {enabled: true}
    template:
      spec:
        tolerations: [{operator: Exists}]
        # Gives the client time to flush recently written files to the origin.
        terminationGracePeriodSeconds: 150
        containers:
          - name: client
            image: efc.io/efc:1.0.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}, {name: EFC_INSECURE, value: "true"}]
            securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: state, mountPath: /var/lib/efc}
              - {name: staging, mountPath: /var/tmp/efc}
              - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
              - {name: pki, mountPath: /etc/efc/pki}
          # Clears dead mounts. Fluid uses the mountpoint as a volume, and a container cannot start
          # if one of its volumes is unresponsive.
          - name: clear-mounts
            image: efc.io/efc:1.0.0
            args: [fluid, clear-mounts, /runtime-mnt]
            securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: mounts, mountPath: /runtime-mnt, mountPropagation: Bidirectional}
              - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
        volumes:
          - {name: pki, secret: {secretName: efc-pki-client, optional: true}}
          - {name: mounts, hostPath: {path: /runtime-mnt, type: DirectoryOrCreate}}
          - {name: state, emptyDir: {}}
          - {name: staging, emptyDir: {}}
          # If the EFC chart is installed, the node supervisor keeps the mount alive when this
          # container exits.
          - {name: run, hostPath: {path: /run/efc, type: DirectoryOrCreate}}
dataOperationSpecs:
  - name: DataLoad
    # Requires Fluid 1.1.0-alpha.11 or later. The runtime must not use certificates, because Fluid
    # mounts no Secrets in this pod.
    command: [env, EFC_INSECURE=true, /usr/bin/efc, fluid, dataload]
---
# Fluid's webhook reads the runtimes of pods that have a Fluid label. As of July 2026, Fluid's own
# chart does not allow it to read CacheRuntimes, so such pods cannot start without this role.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: efc-fluid-webhook
rules:
  - apiGroups: [data.fluid.io]
    resources: [cacheruntimes]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: efc-fluid-webhook
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: efc-fluid-webhook}
subjects:
  - {kind: ServiceAccount, name: fluid-webhook, namespace: fluid-system}
