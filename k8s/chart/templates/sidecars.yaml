{{- /*
Injects the sidecar container that serves a pod's volumes. On Kubernetes 1.36 and later, an
admission policy adds it to pods that have an inline sidecar volume or the sidecar annotation. A
policy cannot look up the volume behind a claim, so that case needs the optional webhook.
*/}}
{{- $part := dict "root" . "part" "inject" }}
{{- $name := include "efc.name" $part }}
{{- $container := include "efc.sidecar" . | fromYaml }}
{{- $annotated := "object.metadata.?annotations[?'csi.efc.io/sidecar'].orValue('') == 'true'" }}
{{- $isMissing := "!object.spec.?initContainers.orValue([]).exists(c, c.name == 'efc-sidecar')" }}
{{- if semverCompare ">=1.36-0" .Capabilities.KubeVersion.Version }}
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - name: needs-a-sidecar
      expression: >-
        {{ $annotated }} || object.spec.?volumes.orValue([]).exists(v, has(v.csi) && v.csi.driver == 'csi.efc.io'
        && v.csi.?volumeAttributes[?'sidecar'].orValue('') == 'true')
    - name: has-none
      expression: {{ $isMissing | quote }}
  mutations:
    # Insert the sidecar before all other containers. A missing list must be created first.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          (has(object.spec.initContainers) ? [] : [JSONPatch{op: "add", path: "/spec/initContainers", value: []}])
          + [JSONPatch{op: "add", path: "/spec/initContainers/0", value: {{ include "efc.cel" (dict "value" $container "type" "Object.spec.initContainers") }}}]
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?volumes.orValue([]).exists(v, v.name == 'efc-sidecar') ? []
          : (has(object.spec.volumes) ? [] : [JSONPatch{op: "add", path: "/spec/volumes", value: []}])
          + [JSONPatch{op: "add", path: "/spec/volumes/0", value: Object.spec.volumes{name: "efc-sidecar", emptyDir: Object.spec.volumes.emptyDir{}}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  policyName: {{ .Release.Namespace }}-{{ $name }}
{{- end }}
{{- if (.Values.sidecars).webhook }}
{{- $host := printf "%s.%s.svc" $name .Release.Namespace }}
{{- $known := (lookup "v1" "Secret" .Release.Namespace $name).data }}
{{- if not $known }}
{{- $authority := genCA $name 3650 }}
{{- $certificate := genSignedCert $host nil (list $host) 3650 $authority }}
{{- $known = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $certificate.Cert) "tls.key" (b64enc $certificate.Key) }}
{{- end }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
webhooks:
  - name: sidecar.csi.efc.io
    clientConfig:
      caBundle: {{ index $known "ca.crt" }}
      service: {name: {{ $name }}, namespace: {{ .Release.Namespace }}, path: /}
    admissionReviewVersions: [v1]
    sideEffects: None
    timeoutSeconds: 3
    # An unavailable webhook must not block pods that need no sidecar. A pod that does need one gets
    # an error that explains what is missing.
    failurePolicy: Ignore
    reinvocationPolicy: IfNeeded
    rules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
    matchConditions:
      - name: may-need-a-sidecar
        expression: >-
          {{ $annotated }} || object.spec.?volumes.orValue([]).exists(v, has(v.persistentVolumeClaim)
          || has(v.csi) && v.csi.driver == 'csi.efc.io')
      - name: has-none
        expression: {{ $isMissing | quote }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
type: kubernetes.io/tls
data:
  {{- toYaml $known | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
data:
  sidecar.json: {{ $container | toJson | quote }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  selector:
    {{- include "efc.selector" $part | nindent 4 }}
  ports:
    - {name: https, port: 443, targetPort: https}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  replicas: 2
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
      affinity:
        {{- with omit (.Values.controller.affinity | default dict) "podAntiAffinity" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "efc.selector" $part | nindent 20 }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: inject
          {{- include "efc.image" . | nindent 10 }}
          args:
            - inject
            - --tls=/etc/efc/tls
            - --container=/etc/efc/container/sidecar.json
            - --log-level={{ .Values.logLevel }}
          ports: [{name: https, containerPort: 8443}]
          readinessProbe: {httpGet: {scheme: HTTPS, port: https, path: /healthz}}
          livenessProbe: {httpGet: {scheme: HTTPS, port: https, path: /healthz}, timeoutSeconds: 5}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: tls, mountPath: /etc/efc/tls}
            - {name: container, mountPath: /etc/efc/container}
      volumes:
        - name: tls
          secret: {secretName: {{ $name }}, defaultMode: 288}
        - name: container
          configMap: {name: {{ $name }}}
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
    resources: [persistentvolumes, persistentvolumeclaims]
    verbs: [get]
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
{{- end }}
