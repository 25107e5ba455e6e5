# Adds what Fluid cannot set for EFC's runtimes. Apply it once, before the other files here.
#
#   efc-operator  issues and renews certificates, keeps each master on the node that has its state,
#                 creates disruption budgets, and reports a dataset without a leader
#   efc-guard     keeps pods and nodes until the clients have uploaded their files, and tells
#                 workers and clients their zone
#
# It needs Kubernetes 1.30 or later.
apiVersion: v1
kind: Namespace
metadata:
  name: efc-fluid
  labels: {pod-security.kubernetes.io/enforce: privileged}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: efc-fluid-master}
description: A master must get its place on its node back, even if another pod has taken it.
value: 1000000000
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata: {name: efc-fluid-worker}
description: No job displaces a cache worker, and no cache worker displaces a job.
value: 1000000000
preemptionPolicy: Never
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: efc-operator, namespace: efc-fluid}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: efc-guard, namespace: efc-fluid}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: efc-fluid-operator}
rules:
  - {apiGroups: [workload.fluid.io], resources: [advancedstatefulsets], verbs: [get, list, patch]}
  - {apiGroups: [apps], resources: [statefulsets], verbs: [get, list, patch]}
  - {apiGroups: [apps], resources: [daemonsets], verbs: [get, patch]}
  - {apiGroups: [data.fluid.io], resources: [datasets], verbs: [get]}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [efc-fluid-authority, efc-fluid-master, efc-fluid-worker, efc-fluid-client, efc-fluid-admin]
    verbs: [get, create, patch]
  - {apiGroups: [""], resources: [services], verbs: [create, patch]}
  - {apiGroups: [""], resources: [pods/ephemeralcontainers], verbs: [patch]}
  - {apiGroups: [policy], resources: [poddisruptionbudgets], verbs: [create, patch]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list, patch, delete]}
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: efc-fluid-guard}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
---
# Limits each guard to its own marks, on its own node and the pods there.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: efc-fluid-guard}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods, nodes]}
  matchConditions:
    - {name: is-guard, expression: "request.userInfo.username == 'system:serviceaccount:efc-fluid:efc-guard'"}
  variables:
    - {name: ours, expression: "['efc.io/fluid-uploads']"}
    - name: annotations
      expression: >-
        request.kind.kind == 'Pod' ? [] : ['efc.io/pending-writes', 'karpenter.sh/do-not-disrupt',
        'cluster-autoscaler.kubernetes.io/scale-down-disabled']
    - {name: both, expression: "[oldObject.metadata, object.metadata]"}
  validations:
    - message: EFC may change only the node on which it runs, and the pods there
      expression: >-
        (request.kind.kind == 'Pod' ? oldObject.spec.nodeName : request.name) in
        request.userInfo.extra['authentication.kubernetes.io/node-name']
    - message: EFC may change only its own finalizer, label and annotations
      expression: >-
        object.spec == oldObject.spec && variables.both.all(a, variables.both.all(b,
        a.?ownerReferences.orValue([]) == b.?ownerReferences.orValue([])
        && a.?finalizers.orValue([]).all(f, f in variables.ours || f in b.?finalizers.orValue([]))
        && a.?labels.orValue({}).all(k, k in variables.ours || a.?labels[?k] == b.?labels[?k])
        && a.?annotations.orValue({}).all(k, k in variables.annotations || a.?annotations[?k] == b.?annotations[?k])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: efc-fluid-guard}
spec: {policyName: efc-fluid-guard, validationActions: [Deny]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: efc-fluid-operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: efc-fluid-operator}
subjects: [{kind: ServiceAccount, name: efc-operator, namespace: efc-fluid}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: efc-fluid-guard}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: efc-fluid-guard}
subjects: [{kind: ServiceAccount, name: efc-guard, namespace: efc-fluid}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: efc-operator, namespace: efc-fluid}
spec:
  # No master starts without an operator, so one must be left when a node fails.
  replicas: 2
  selector: {matchLabels: {app: efc-operator}}
  template:
    metadata: {labels: {app: efc-operator}}
    spec:
      serviceAccountName: efc-operator
      priorityClassName: efc-fluid-master
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 5}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: efc-operator}}
          matchLabelKeys: [pod-template-hash]
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: operator
          image: efc.io/efc:1.0.0
          args: [fluid, operate]
          securityContext: {readOnlyRootFilesystem: true, allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          resources: {requests: {cpu: 20m, memory: 32Mi}, limits: {memory: 512Mi}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: efc-guard, namespace: efc-fluid}
spec:
  selector: {matchLabels: {app: efc-guard}}
  updateStrategy: {rollingUpdate: {maxUnavailable: 10%}}
  template:
    metadata:
      labels: {app: efc-guard}
      annotations: {cluster-autoscaler.kubernetes.io/enable-ds-eviction: "false"}
    spec:
      serviceAccountName: efc-guard
      priorityClassName: efc-fluid-master
      nodeSelector: {kubernetes.io/os: linux}
      tolerations: [{operator: Exists}]
      # The node's mount table shows which pods use a dataset.
      hostPID: true
      containers:
        - name: guard
          image: efc.io/efc:1.0.0
          args: [fluid, guard, --sessions=/sessions]
          env: [{name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources: {requests: {cpu: 10m, memory: 32Mi}, limits: {memory: 512Mi}}
          volumeMounts:
            # Without propagation, this container's copies of the mounts would keep them alive.
            - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
            - {name: sessions, mountPath: /sessions}
      volumes:
        - {name: run, hostPath: {path: /run/efc, type: DirectoryOrCreate}}
        - {name: sessions, hostPath: {path: /runtime-mnt/efc-sock, type: DirectoryOrCreate}}
