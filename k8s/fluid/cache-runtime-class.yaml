# Defines the pods that a Fluid CacheRuntime runs (Fluid 1.1, alpha). Fluid applies changes in a
# class to existing runtimes, so each EFC version has its own class. The quotas in `tieredStore`
# determine how much memory the workers use. Apply operator.yaml first, or no master will start.
#
# Fluid replaces the resources of each pod's first container with those of the runtime. The requests
# here are on other containers, and count for the whole pod.
#
# The operator creates the Secrets efc-fluid-ROLE in the dataset's namespace.
apiVersion: data.fluid.io/v1alpha1
kind: CacheRuntimeClass
metadata:
  name: efc-1.0.0
fileSystemType: fuse.efc-cache
topology:
  master:
    service: {headless: {}}
    # The master gets its certificate here. EFC_PKI holds an administrator's certificate for the
    # commands that run in this pod.
    options: {pki: /etc/efc/master}
    executionEntries:
      mountUFS: {command: [/usr/bin/efc, fluid, mount-ufs], timeout: 20}
      reportSummary: {command: [/usr/bin/efc, fluid, report-summary], timeout: 20}
    template:
      spec:
        priorityClassName: efc-fluid-master
        # The operator opens this gate, after it has tied the pod to the node that has its state.
        schedulingGates: [{name: efc.io/place}]
        topologySpreadConstraints:
          - maxSkew: 1
            topologyKey: kubernetes.io/hostname
            whenUnsatisfiable: DoNotSchedule
            nodeTaintsPolicy: Honor
            labelSelector: {matchExpressions: [{key: cacheruntime.fluid.io/name, operator: Exists}]}
            matchLabelKeys: [cacheruntime.fluid.io/component-name]
          - maxSkew: 1
            topologyKey: topology.kubernetes.io/zone
            whenUnsatisfiable: ScheduleAnyway
            nodeTaintsPolicy: Honor
            labelSelector: {matchExpressions: [{key: cacheruntime.fluid.io/name, operator: Exists}]}
            matchLabelKeys: [cacheruntime.fluid.io/component-name]
        initContainers:
          # Kubelet creates the directory for root.
          - name: directory
            image: efc.io/efc:1.0.0
            command: [chown, "65532:65532", /var/lib/efc]
            env:
              - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
              - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            securityContext: {runAsUser: 0, capabilities: {drop: [ALL], add: [CHOWN]}}
            resources: {requests: {cpu: 250m, memory: 128Mi}}
            volumeMounts:
              - {name: state, mountPath: /var/lib/efc, subPathExpr: $(POD_NAMESPACE)/$(POD_NAME)}
        containers:
          - name: master
            image: efc.io/efc:1.0.0
            args: [fluid, run]
            env:
              - {name: EFC_PKI, value: /etc/efc/pki}
              - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
              - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
              - {name: STATE, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['efc.io/state']"}}}
            # Fluid gives up on a dataset if a master is not ready, so this probe only checks that
            # there is a leader.
            readinessProbe:
              httpGet: {path: /healthz, port: 7481}
              periodSeconds: 3
            volumeMounts:
              - {name: state, mountPath: /var/lib/efc, subPathExpr: $(POD_NAMESPACE)/$(POD_NAME)}
              - {name: run, mountPath: /run/efc}
              - {name: master, mountPath: /etc/efc/master}
              - {name: pki, mountPath: /etc/efc/pki}
        volumes:
          - {name: master, secret: {secretName: efc-fluid-master}}
          - {name: pki, secret: {secretName: efc-fluid-admin}}
          - {name: state, hostPath: {path: /var/lib/efc/fluid, type: DirectoryOrCreate}}
          - {name: run, emptyDir: {medium: Memory}}
  worker:
    service: {headless: {}}
    template:
      spec:
        # A stopping worker leaves the ring, and keeps serving until its clients have noticed.
        terminationGracePeriodSeconds: 45
        priorityClassName: efc-fluid-worker
        initContainers:
          - name: requests
            image: efc.io/efc:1.0.0
            command: ["true"]
            resources: {requests: {cpu: 250m, memory: 512Mi}}
        containers:
          - name: worker
            image: efc.io/efc:1.0.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}]
            readinessProbe:
              httpGet: {path: /healthz, port: 7101}
              periodSeconds: 5
            securityContext: {runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: pki, mountPath: /etc/efc/pki}
              - {name: node, mountPath: /run/efc/node, readOnly: true}
        volumes:
          - {name: pki, secret: {secretName: efc-fluid-worker}}
          # The guard writes the node's zone here.
          - {name: node, hostPath: {path: /run/efc/node, type: DirectoryOrCreate}}
  client:
    dependencies:
      secretMount: {enabled: true}
    template:
      spec:
        tolerations: [{operator: Exists}]
        priorityClassName: system-node-critical
        # Gives the client time to flush recently written files to the origin.
        terminationGracePeriodSeconds: 150
        # The client must see a job's processes to tell a killed save from a finished one.
        hostPID: true
        containers:
          - name: client
            image: efc.io/efc:1.0.0
            args: [fluid, run]
            env: [{name: EFC_PKI, value: /etc/efc/pki}]
            securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: state, mountPath: /var/lib/efc}
              - {name: staging, mountPath: /var/lib/efc/staging}
              - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
              - {name: pki, mountPath: /etc/efc/pki}
          # Clears dead mounts. Fluid uses the mountpoint as a volume, and a container cannot start
          # if one of its volumes is unresponsive.
          - name: clear-mounts
            image: efc.io/efc:1.0.0
            args: [fluid, clear-mounts, /runtime-mnt]
            resources: {requests: {cpu: 100m, memory: 256Mi}}
            securityContext: {privileged: true, runAsUser: 0, runAsGroup: 0}
            volumeMounts:
              - {name: mounts, mountPath: /runtime-mnt, mountPropagation: Bidirectional}
              - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
        volumes:
          - {name: pki, secret: {secretName: efc-fluid-client}}
          - {name: mounts, hostPath: {path: /runtime-mnt, type: DirectoryOrCreate}}
          - {name: state, emptyDir: {}}
          - {name: staging, emptyDir: {}}
          # If the EFC chart is installed, the node supervisor keeps the mount alive when this
          # container exits.
          - {name: run, hostPath: {path: /run/efc, type: DirectoryOrCreate}}
dataOperationSpecs:
  - name: DataLoad
    # Requires Fluid 1.1.0-alpha.11 or later. The operator recognises this command, and brings its
    # pod a certificate.
    command: [/usr/bin/efc, fluid, dataload]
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
