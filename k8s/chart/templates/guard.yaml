{{- /*
Lets the driver mark pods and nodes that have pending uploads, and lets `efc place` release the pods
of lost nodes. Roles cannot limit a patch, so the rights come only with the policy that does.
*/}}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
{{- $part := dict "root" . "part" "guard" }}
{{- $name := printf "%s-%s" .Release.Namespace (include "efc.name" $part) }}
{{- $accounts := dict }}
{{- range list "csi" "place" }}
{{- $_ := set $accounts . (include "efc.name" (dict "root" $ "part" .)) }}
{{- end }}
{{- $prefix := printf "system:serviceaccount:%s:" .Release.Namespace }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods, nodes]}
  matchConditions:
    - name: is-guard
      expression: >-
        request.userInfo.username == '{{ $prefix }}{{ $accounts.csi }}'
        || request.userInfo.username == '{{ $prefix }}{{ $accounts.place }}'
        && !(request.?namespace.orValue('') == '{{ .Release.Namespace }}'
        && request.name.startsWith('{{ include "efc.name" (dict "root" . "part" "master") }}-'))
  variables:
    - {name: ours, expression: "['efc.io/uploads']"}
    - name: annotations
      expression: >-
        request.kind.kind == 'Pod' ? [] : ['efc.io/pending-writes', 'karpenter.sh/do-not-disrupt',
        'cluster-autoscaler.kubernetes.io/scale-down-disabled']
    - {name: both, expression: "[oldObject.metadata, object.metadata]"}
  validations:
    - message: EFC may change only the node on which it runs, and the pods there
      expression: >-
        request.userInfo.username == '{{ $prefix }}{{ $accounts.place }}' ? request.kind.kind == 'Pod' :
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
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec: {policyName: {{ $name }}, validationActions: [Deny]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]}
  - {apiGroups: [""], resources: [nodes], verbs: [get, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $name }}}
subjects:
  {{- range $accounts }}
  - {kind: ServiceAccount, name: {{ . }}, namespace: {{ $.Release.Namespace }}}
  {{- end }}
{{- end }}
