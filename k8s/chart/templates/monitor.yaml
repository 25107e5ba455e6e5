{{- if .Values.monitoring.podMonitor }}
{{- range $role := list "master" "worker" "gateway" }}
{{- $part := dict "root" $ "part" $role }}
{{- $certificate := include "efc.certificate" (dict "root" $ "role" "read-only") }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      path: /metrics
      scheme: https
      # The `pod` and `namespace` labels identify the workload. Prometheus must not overwrite them
      # with the master's own pod and namespace.
      honorLabels: true
      tlsConfig:
        serverName: {{ replace "gateway" "client" $role }}.efc.internal
        ca: {secret: {name: {{ $certificate }}, key: ca.crt}}
        cert: {secret: {name: {{ $certificate }}, key: tls.crt}}
        keySecret: {name: {{ $certificate }}, key: tls.key}
{{- end }}
{{- $part := dict "root" . "part" "master" }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  groups:
    - name: efc
      rules:
        - alert: EfcNoLeader
          expr: absent(efc_master_is_leader{job="{{ .Release.Namespace }}/{{ include "efc.name" $part }}"} == 1)
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: The EFC masters have no leader, so read-write volumes wait.
            description: >-
              Start a majority of the masters. If a majority has lost its disks for good, run
              `efc masters rebuild` in the pod of the survivor.
        - alert: EfcLateUploads
          expr: efc_master_alerts{cause="late-uploads"} > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: An EFC mount cannot upload its changes in time.
            description: >-
              Keep the mount's node running, because it may have the only copy. The dashboard's Mounts page
              names the mount, and `efc dirty` lists its files.
        - alert: EfcCertificateEnds
          expr: efc_master_alerts{cause="certificate-ends"} > 0
          for: 1h
          labels: {severity: warning}
          annotations:
            summary: A certificate of EFC expires within three weeks.
            description: Renew it, or nothing can mount or restart. The dashboard names its holder.
        - alert: EfcCallsHang
          expr: max by (namespace, pod, node) (efc_workload_stall_seconds_max) > 120
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: A program has been waiting for EFC for minutes.
            description: Run `efc why` on its mount, or open the dashboard's Why? page.
        - alert: EfcCallsFail
          expr: efc_master_alerts{cause="errors"} > 0
          labels: {severity: warning}
          annotations:
            summary: Programs have got errors from EFC.
            description: Run `efc top --sort errors` to find them, and `efc logs` on their mounts.
{{- end }}
