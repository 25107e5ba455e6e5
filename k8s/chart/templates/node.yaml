{{- /*
Defines two DaemonSets. `mount` runs the node supervisor. It rarely restarts, and its mounts outlive
it. `csi` runs the CSI driver, which can safely stop at any time.
*/}}
{{- $root := . }}
{{- range $component := list "mount" "csi" }}
{{- $part := dict "root" $root "part" $component }}
{{- $isMount := eq $component "mount" }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      {{- /* Volumes must keep working while the node is being drained. */}}
      {{- $stays := dict "cluster-autoscaler.kubernetes.io/enable-ds-eviction" "false" }}
      {{- include "efc.podMetadata" (dict "root" $root "part" $component "annotations" $stays) | nindent 6 }}
    spec:
      priorityClassName: {{ $root.Values.mounts.priorityClassName | default "system-node-critical" }}
      {{- if $isMount }}
      automountServiceAccountToken: false
      {{- else }}
      serviceAccountName: {{ include "efc.name" $part }}
      {{- end }}
      {{- with $root.Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "efc.placement" $root.Values.mounts | nindent 6 }}
      # Mounts outlive this pod, so they cannot use the pod's network namespace.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- if $isMount }}
      hostPID: true
      {{- end }}
      containers:
        - name: {{ $component }}
          {{- include "efc.image" $root | nindent 10 }}
          args:
            {{- if $isMount }}
            - supervisor
            - --listen=/run/efc/supervisor.sock
            - --host-dir={{ $root.Values.hostDir }}
            {{- else }}
            - csi
            - node
            - --endpoint={{ $root.Values.kubeletDir }}/plugins/csi.efc.io/csi.sock
            - --registration={{ $root.Values.kubeletDir }}/plugins_registry
            - --supervisor=/run/efc/supervisor.sock
            - --master={{ include "efc.masters" $root }}
            - --pki=/etc/efc/pki
            - --memory-limit={{ $root.Values.mounts.memoryLimit }}
            {{- range $root.Values.inlineSources }}
            - {{ print "--inline-sources=" . | quote }}
            {{- end }}
            {{- end }}
            - --log-level={{ $root.Values.logLevel }}
          env:
            # Mounts inherit these, so they name the driver's copy of the certificate.
            {{- include "efc.environment" (dict "root" $root "pki" "/run/efc/pki") | nindent 12 }}
            {{- include "efc.env" $root | nindent 12 }}
          {{- if not $isMount }}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            {{- with $root.Values.workloadIdentity.awsEndpoint }}
            - {name: AWS_ENDPOINT_URL_STS, value: {{ quote . }}}
            {{- end }}
            {{- with $root.Values.workloadIdentity.alibabaEndpoint }}
            - {name: ALIBABA_CLOUD_STS_ENDPOINT, value: {{ quote . }}}
            {{- end }}
            {{- with $root.Values.workloadIdentity.oidcProviderArn }}
            - {name: ALIBABA_CLOUD_OIDC_PROVIDER_ARN, value: {{ quote . }}}
            {{- end }}
          {{- end }}
          {{- if not $isMount }}
          {{- $endpoint := printf "--endpoint=%s/plugins/csi.efc.io/csi.sock" $root.Values.kubeletDir }}
          {{- include "efc.liveness" (dict "exec" (dict "command" (list "efc" "csi" "probe" $endpoint))) | nindent 10 }}
          {{- end }}
          securityContext:
            # Only a privileged container can create mounts that kubelet and other pods see.
            privileged: true
            runAsUser: 0
            runAsGroup: 0
            readOnlyRootFilesystem: true
          resources:
            {{- if $isMount }}
            {{- toYaml $root.Values.mounts.resources | nindent 12 }}
            {{- else }}
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 512Mi}
            {{- end }}
          volumeMounts:
            {{- include "efc.volumeMounts" $root | nindent 12 }}
            - {name: kubelet, mountPath: {{ $root.Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: run, mountPath: /run/efc, mountPropagation: Bidirectional}
            {{- if $isMount }}
            - {name: host, mountPath: {{ $root.Values.hostDir }}}
            # Written data is staged here until it is uploaded to its bucket.
            - {name: staging, mountPath: /var/lib/efc/staging}
            {{- else }}
            - {name: pki, mountPath: /etc/efc/pki}
            {{- end }}
      volumes:
        {{- include "efc.volumes" $root | nindent 8 }}
        - name: kubelet
          hostPath: {path: {{ $root.Values.kubeletDir }}, type: Directory}
        - name: run
          hostPath: {path: /run/efc, type: DirectoryOrCreate}
        {{- if $isMount }}
        - name: host
          hostPath: {path: {{ $root.Values.hostDir }}, type: DirectoryOrCreate}
        - name: staging
          hostPath: {path: {{ $root.Values.hostDir }}/staging, type: DirectoryOrCreate}
        {{- else }}
        - name: pki
          secret: {secretName: {{ include "efc.certificate" (dict "root" $root "role" "client") }}}
        {{- end }}
{{- end }}
{{- $csi := dict "root" $root "part" "csi" }}
{{- $name := include "efc.name" $csi }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $csi | nindent 4 }}
---
# The built-in role allows only TokenReviews and SubjectAccessReviews.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $csi | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:auth-delegator
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
