{{- $part := dict "root" . "part" "master" }}
{{- $name := include "efc.name" $part }}
{{- $onNode := not .Values.masters.storageClass }}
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
      {{- include "efc.podMetadata" $part | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "efc.placement" .Values.masters | nindent 6 }}
      # A master must get its place on its node back, even if another pod has taken it.
      priorityClassName: {{ .Values.masters.priorityClassName | default "system-cluster-critical" }}
      # `efc place` opens this gate, after it has tied the pod to the node that has its state.
      schedulingGates: [{name: efc.io/place}]
      {{- include "efc.spread" $part | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      {{- if $onNode }}
      # Kubelet creates the directory for root, and ignores fsGroup.
      initContainers:
        - name: directory
          {{- include "efc.image" . | nindent 10 }}
          command: [chown, "65532:65532", /data]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [CHOWN]}
          resources:
            {{- toYaml .Values.masters.resources | nindent 12 }}
          volumeMounts: [{name: data, mountPath: /data}]
      {{- end }}
      containers:
        - name: master
          {{- include "efc.image" . | nindent 10 }}
          # The node id is the pod's ordinal plus 1.
          command: [sh, -c, 'exec efc master --node-id $((${HOSTNAME##*-} + 1)) "$@"', master]
          args:
            - --listen=[::]:7480
            - --http=[::]:7481
            - --pki=/etc/efc/pki
            - --data-dir=/data/{{ if $onNode }}$(STATE)/{{ end }}$(POD_NAME)
            - --log-level={{ .Values.logLevel }}
            {{- $peers := list }}
            {{- range $i, $master := splitList "," (include "efc.masters" .) }}
            {{- $peers = append $peers (printf "%d=%s" (add1 $i) $master) }}
            {{- end }}
            - --peers={{ join "," $peers }}
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: STATE, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['efc.io/state']"}}}
            {{- include "efc.environment" (dict "root" . "pki" "/etc/efc/admin") | nindent 12 }}
          ports:
            - {name: grpc, containerPort: 7480}
            - {name: http, containerPort: 7481}
          {{- include "efc.liveness" (dict "httpGet" (dict "path" "/livez" "port" "http")) | nindent 10 }}
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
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
        {{- if $onNode }}
        - name: data
          hostPath: {path: {{ .Values.hostDir }}/masters, type: DirectoryOrCreate}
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
