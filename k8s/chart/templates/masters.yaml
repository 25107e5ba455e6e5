{{- $part := dict "root" . "part" "master" }}
{{- $name := include "efc.name" $part }}
{{- if and (eq (int .Values.masters.replicas) 1) (not .Values.masters.storageClass) }}
{{- fail "a single master needs masters.storageClass: without one its state is lost when its pod is deleted" }}
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  clusterIP: None
  # Masters must find each other before they can become ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "efc.selector" $part | nindent 4 }}
  ports:
    - {name: grpc, port: 7480}
    - {name: http, port: 7481}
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
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.masters.replicas }}
  # Start all pods together, because no master becomes ready until a majority is running.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "efc.selector" $part | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "efc.placement" .Values.masters | nindent 6 }}
      affinity:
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
        - name: master
          {{- include "efc.image" . | nindent 10 }}
          # The node id is the pod's ordinal plus 1.
          command: [sh, -c, 'exec efc master --node-id $((${HOSTNAME##*-} + 1)) "$@"', master]
          args:
            - --listen=0.0.0.0:7480
            - --http=0.0.0.0:7481
            - --pki=/etc/efc/pki
            - --data-dir=/data/$(POD_NAME)
            - --log-level={{ .Values.logLevel }}
            {{- $peers := list }}
            {{- range $i, $master := splitList "," (include "efc.masters" .) }}
            {{- $peers = append $peers (printf "%d=%s" (add1 $i) $master) }}
            {{- end }}
            - --peers={{ join "," $peers }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # These variables are for commands run with `kubectl exec`.
            - {name: EFC_PKI, value: /etc/efc/admin}
            - {name: EFC_MASTER, value: {{ include "efc.masters" . | quote }}}
          ports:
            - {name: grpc, containerPort: 7480}
            - {name: http, containerPort: 7481}
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            {{- toYaml .Values.masters.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: pki, mountPath: /etc/efc/pki}
            - {name: admin, mountPath: /etc/efc/admin}
      volumes:
        {{- range $name, $role := dict "pki" "master" "admin" "admin" }}
        - name: {{ $name }}
          secret: {secretName: {{ include "efc.certificate" (dict "root" $ "role" $role) }}, defaultMode: 288}
        {{- end }}
        {{- if not .Values.masters.storageClass }}
        - name: data
          # A master that loses its data recovers it from the other masters.
          emptyDir: {}
        {{- end }}
  {{- with .Values.masters.storageClass }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        storageClassName: {{ . }}
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 1Gi}}
  {{- end }}
