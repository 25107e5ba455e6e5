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
  {{- $job := printf "%s/%s" .Release.Namespace (include "efc.name" $part) }}
  {{- .Files.Get "alerts.yaml" | replace "efc_master_is_leader" (printf "efc_master_is_leader{job=%q}" $job) | nindent 2 }}
{{- end }}
