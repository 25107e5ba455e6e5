{{- if .Values.controller.replicas }}
{{- $part := dict "root" . "part" "controller" }}
{{- $name := include "efc.name" $part }}
{{- $sidecars := dict "csi-provisioner" .Values.controller.provisioner "csi-resizer" .Values.controller.resizer }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  # A rolling update could stall, because the new pod cannot share a node with the old one.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "efc.podMetadata" $part | nindent 6 }}
    spec:
      priorityClassName: {{ .Values.controller.priorityClassName | default "system-cluster-critical" }}
      serviceAccountName: {{ $name }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "efc.placement" (omit .Values.controller "affinity") | nindent 6 }}
      # The CSI sidecars use the host name as their identity in leader elections. Replicas on the
      # same node would all act as the leader.
      affinity:
        {{- with omit (.Values.controller.affinity | default dict) "podAntiAffinity" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "efc.selector" $part | nindent 18 }}
      # NFS servers accept connections only from the node's own ports below 1024.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      securityContext:
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: controller
          {{- include "efc.image" . | nindent 10 }}
          args:
            - csi
            - controller
            - --endpoint=/csi/csi.sock
            - --memory-limit={{ .Values.mounts.memoryLimit }}
            - --log-level={{ .Values.logLevel }}
          env:
            {{- include "efc.environment" (dict "root" . "pki" "/etc/efc/pki") | nindent 12 }}
            {{- include "efc.env" . | nindent 12 }}
          {{- $probe := list "efc" "csi" "probe" "--endpoint=/csi/csi.sock" }}
          {{- include "efc.liveness" (dict "exec" (dict "command" $probe)) | nindent 10 }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}
          resources:
            {{- toYaml .Values.controller.resources | nindent 12 }}
          volumeMounts:
            {{- include "efc.volumeMounts" . | nindent 12 }}
            - {name: socket, mountPath: /csi}
            - {name: pki, mountPath: /etc/efc/pki}
        {{- range $sidecar, $image := $sidecars }}
        - name: {{ $sidecar }}
          image: {{ $image | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args:
            - --csi-address=/csi/csi.sock
            - --leader-election
            - --leader-election-namespace=$(NAMESPACE)
            {{- if eq $sidecar "csi-provisioner" }}
            - --extra-create-metadata
            {{- else }}
            # Volumes can expand while in use, so the resizer does not need to watch pods.
            - --handle-volume-inuse-error=false
            {{- end }}
          env:
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
      volumes:
        {{- include "efc.volumes" . | nindent 8 }}
        - {name: socket, emptyDir: {}}
        - name: pki
          secret: {secretName: {{ include "efc.certificate" (dict "root" . "role" "admin") }}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [get, list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}-{{ $name }}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, patch, delete]
  {{- /* An empty list of names would allow every Secret, including the authority's key. */}}
  {{- with append (.Values.controller.secrets | default list) .Values.claims.secret | compact | uniq }}
  {{- range . }}
  {{- if hasPrefix (include "efc.name" (dict "root" $ "part" "pki")) . }}
  {{- fail (printf "the controller must not read the certificates in %s: name a Secret with a bucket's key" .) }}
  {{- end }}
  {{- end }}
  # The provisioner reads the bucket keys that StorageClasses name.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ toJson . }}
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- end }}
