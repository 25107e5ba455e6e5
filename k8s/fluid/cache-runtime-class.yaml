# What a CacheRuntime of Fluid (1.1, alpha) runs. Fluid copies changes of a class into runtimes that exist, so a new version
# of EFC is a class of its own. The quotas of `tieredStore` decide the memory of the workers.
#
# The Secrets efc-pki-ROLE in the namespace of the dataset have its certificates (docs/SECURITY.md). Without them its links
# are not encrypted.
apiVersion: data.fluid.io/v1alpha1
kind: CacheRuntimeClass
metadata:
  name: efc-0.1.0
fileSystemType: fuse.efc-cache
topology:
  master:
    service: {headless: {}}
    # What Fluid runs in this pod is a client of the master.
    options: {pki: /etc/efc/master}
    executionEntries:
      mountUFS: {command: [/usr/bin/efc, fluid, mount-ufs], timeout: 20}
      reportSummary: {command: [/usr/bin/efc, fluid, report-summary], timeout: 20}
    template:
      spec:
        containers:
          - name: master
            image: efc.io/efc:0.1.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}, {name: EFC_INSECURE, value: "true"}]
            # Fluid gives a dataset up when a master is not ready, so this says no more than that it has a leader.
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
          # A master that loses its state is filled by the others.
          - {name: state, emptyDir: {}}
          - {name: run, emptyDir: {medium: Memory}}
  worker:
    service: {headless: {}}
    template:
      spec:
        # It tells the others that it leaves, and serves on until they know.
        terminationGracePeriodSeconds: 45
        containers:
          - name: worker
            image: efc.io/efc:0.1.0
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
        # Files that were written last are brought to their source.
        terminationGracePeriodSeconds: 150
        containers:
          - name: client
            image: efc.io/efc:0.1.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}, {name: EFC_INSECURE, value: "true"}]
            securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: state, mountPath: /var/lib/efc}
              - {name: staging, mountPath: /var/tmp/efc}
              - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
              - {name: pki, mountPath: /etc/efc/pki}
          # No container can start with a volume that does not answer, and Fluid makes the mountpoint a volume.
          - name: clear-mounts
            image: efc.io/efc:0.1.0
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
          # Where our chart is installed, the node keeps the mount when this container ends.
          - {name: run, hostPath: {path: /run/efc, type: DirectoryOrCreate}}
dataOperationSpecs:
  - name: DataLoad
    # Needs Fluid 1.1.0-alpha.11 or later, and a runtime without certificates: Fluid gives this pod no Secret.
    command: [env, EFC_INSECURE=true, /usr/bin/efc, fluid, dataload]
---
# Fluid's webhook looks at the runtimes of Pods that have one of its labels. Its own chart lets it
# read all but these (July 2026), and such a Pod would not start.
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
