{{- /* The controller that keeps each master on the node that has its state. */}}
{{- $part := dict "root" . "part" "place" }}
{{- $name := include "efc.name" $part }}
{{- $masters := include "efc.name" (dict "root" . "part" "master") }}
apiVersion: v1
kind: ConfigMap
metadata:
  # The controller records each master's node here. The UID names the state's directory on the
  # nodes, so this object must outlive the release, as a claim would.
  name: {{ $masters }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
  annotations: {helm.sh/resource-policy: keep}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $masters }}], verbs: [get, patch]}
  - apiGroups: [""]
    resources: [pods]
    resourceNames:
      {{- range until (int .Values.masters.replicas) }}
      - {{ $masters }}-{{ . }}
      {{- end }}
    verbs: [get, patch, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  # No master pod starts without a controller, so one must be left when a node fails.
  replicas: 2
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "efc.podMetadata" $part | nindent 6 }}
    spec:
      priorityClassName: {{ .Values.masters.priorityClassName | default "system-cluster-critical" }}
      serviceAccountName: {{ $name }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- $tolerations := .Values.masters.tolerations | default list }}
      {{- range list "not-ready" "unreachable" }}
      {{- $tolerations = prepend $tolerations (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 5) }}
      {{- end }}
      {{- include "efc.placement" (dict "nodeSelector" .Values.masters.nodeSelector "tolerations" $tolerations "affinity" .Values.masters.affinity) | nindent 6 }}
      {{- include "efc.spread" $part | nindent 6 }}
          matchLabelKeys: [pod-template-hash]
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: place
          {{- include "efc.image" . | nindent 10 }}
          args:
            - place
            - --namespace={{ .Release.Namespace }}
            - --stateful-set={{ $masters }}
            - --count={{ .Values.masters.replicas }}
            {{- if .Values.masters.storageClass }}
            - --movable
            {{- end }}
            - --log-level={{ .Values.logLevel }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 5m, memory: 32Mi}
            limits: {memory: 256Mi}
