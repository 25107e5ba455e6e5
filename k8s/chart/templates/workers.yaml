{{- $part := dict "root" . "part" "worker" }}
{{- $name := include "efc.name" $part }}
{{- $scaling := .Values.workers.autoscaling }}
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ .Release.Namespace }}-{{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
description: No job displaces a cache worker, and no cache worker displaces a job.
value: 1000000000
preemptionPolicy: Never
---
apiVersion: apps/v1
kind: {{ ternary "Deployment" "DaemonSet" $scaling.enabled }}
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  {{- if $scaling.enabled }}
  # A new pod needs the old one's host ports and cache, so it must not start first.
  strategy:
    rollingUpdate: {maxSurge: 0, maxUnavailable: 1}
  {{- end }}
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "efc.podMetadata" $part | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      priorityClassName: {{ .Values.workers.priorityClassName | default (printf "%s-%s" .Release.Namespace $name) }}
      {{- with .Values.workers.serviceAccount }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "efc.placement" .Values.workers | nindent 6 }}
      terminationGracePeriodSeconds: 45
      # A mount reads a worker's memory directly only if both have the same host name. The host
      # network also gives remote mounts a direct route to the worker.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      securityContext:
        # A worker shares its memory only with mounts of the same user, and mounts run as root.
        runAsUser: 0
        runAsGroup: 0
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          {{- include "efc.image" . | nindent 10 }}
          args:
            - worker
            - --id=$(NODE_NAME)
            - --listen=[::]:7100
            - --advertise=$(POD_IP)
            - --http=[::]:7101
            - --unix=/run/efc/worker.sock
            - --cache-memory={{ .Values.workers.cacheMemory }}:/memory
            - --cache-dir=/disk:{{ .Values.workers.cacheSize }}
            {{- with .Values.workers.bandwidth }}
            - --bandwidth={{ . }}
            {{- end }}
            {{- if .Values.workers.encrypt }}
            - --encrypt
            {{- end }}
            - --log-level={{ .Values.logLevel }}
          env:
            {{- include "efc.environment" (dict "root" . "pki" "/etc/efc/pki") | nindent 12 }}
            {{- include "efc.env" . | nindent 12 }}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: data, containerPort: 7100}
            - {name: http, containerPort: 7101}
          {{- include "efc.liveness" (dict "httpGet" (dict "path" "/livez" "port" "http")) | nindent 10 }}
          readinessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
          {{- /* A scaled pod may not come back, so SIGTERM makes it hand its data over. */}}
          {{- if not $scaling.enabled }}
          lifecycle:
            preStop:
              # After SIGUSR2 the worker stays in the ring, and the next pod reuses its cache.
              exec: {command: [kill, -USR2, "1"]}
          {{- end }}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            {{- toYaml .Values.workers.resources | nindent 12 }}
          volumeMounts:
            {{- include "efc.volumeMounts" . | nindent 12 }}
            # Without propagation, this container's copies of the mounts would keep them alive.
            - {name: run, mountPath: /run/efc, mountPropagation: HostToContainer}
            - {name: memory, mountPath: /memory}
            - {name: disk, mountPath: /disk}
            - {name: pki, mountPath: /etc/efc/pki}
      volumes:
        {{- include "efc.volumes" . | nindent 8 }}
        - name: pki
          secret: {secretName: {{ include "efc.certificate" (dict "root" . "role" "worker") }}}
        - name: run
          hostPath: {path: /run/efc, type: DirectoryOrCreate}
        - name: memory
          hostPath: {path: /dev/shm/efc, type: DirectoryOrCreate}
        - name: disk
          hostPath: {path: {{ .Values.hostDir }}/cache, type: DirectoryOrCreate}
{{- if $scaling.enabled }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}}
  minReplicas: {{ $scaling.min }}
  maxReplicas: {{ $scaling.max }}
  metrics:
    - type: Pods
      pods:
        metric: {name: efc_cache_sent_bytes_per_second}
        target: {type: AverageValue, averageValue: {{ $scaling.bytesPerSecond | quote }}}
  behavior:
    scaleDown:
      # Jobs pause between epochs. One worker at a time leaves, so that the others can take its data.
      stabilizationWindowSeconds: 900
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
{{- end }}
