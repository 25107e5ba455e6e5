{{/* The name of a component. Takes a dict with the keys `root` and `part`. */}}
{{- define "efc.name" -}}
{{- $base := ternary .root.Release.Name (printf "%s-efc" .root.Release.Name) (contains "efc" .root.Release.Name) -}}
{{- printf "%s-%s" ($base | trunc 50 | trimSuffix "-") .part -}}
{{- end -}}

{{/* The labels that select a component's pods. */}}
{{- define "efc.selector" -}}
app.kubernetes.io/name: efc
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .part }}
{{- end -}}

{{- define "efc.labels" -}}
{{ include "efc.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version }}
{{- end -}}

{{- define "efc.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end -}}

{{/* The host:port addresses of all masters, separated by commas. */}}
{{- define "efc.masters" -}}
{{- $name := include "efc.name" (dict "root" . "part" "master") -}}
{{- $all := list -}}
{{- range $i := until (int .Values.masters.replicas) -}}
{{- $all = append $all (printf "%s-%d.%s.%s.svc:7480" $name $i $name $.Release.Namespace) -}}
{{- end -}}
{{- join "," $all -}}
{{- end -}}

{{/* The variables with which commands reach the masters. Takes a dict with `root` and `pki`. */}}
{{- define "efc.environment" -}}
- {name: EFC_MASTER, value: {{ include "efc.masters" .root | quote }}}
- {name: EFC_PKI, value: {{ .pki }}}
{{- end -}}

{{/* The name of a role's certificate Secret. Takes a dict with the keys `root` and `role`. */}}
{{- define "efc.certificate" -}}
{{ include "efc.name" (dict "root" .root "part" "pki") }}-{{ .role }}
{{- end -}}

{{/* The user's variables, volumes and mounts for each container that may reach a store. */}}
{{- define "efc.env" -}}{{ with .Values.env }}{{ toYaml . }}{{ end }}{{- end -}}
{{- define "efc.volumes" -}}{{ with .Values.volumes }}{{ toYaml . }}{{ end }}{{- end -}}
{{- define "efc.volumeMounts" -}}{{ with .Values.volumeMounts }}{{ toYaml . }}{{ end }}{{- end -}}

{{/* The labels and annotations of a pod. Takes a dict with `root`, `part` and perhaps `annotations`. */}}
{{- define "efc.podMetadata" -}}
labels:
  {{- merge (include "efc.selector" . | fromYaml) (.root.Values.podLabels | default dict) | toYaml | nindent 2 }}
{{- with merge dict (.annotations | default dict) (.root.Values.podAnnotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Restarts a container whose process has not answered for two minutes. Takes the probe's action. */}}
{{- define "efc.liveness" -}}
{{- /* A worker may need minutes to read the index of a large disk. */ -}}
startupProbe: {{ merge (dict "periodSeconds" 2 "timeoutSeconds" 20 "failureThreshold" 900) . | toJson }}
livenessProbe: {{ merge (dict "periodSeconds" 30 "timeoutSeconds" 20 "failureThreshold" 4) . | toJson }}
{{- end -}}

{{/* The node selector, tolerations and affinity of a pod. */}}
{{- define "efc.placement" -}}
nodeSelector:
  kubernetes.io/os: linux
  {{- with .nodeSelector }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with .tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Spreads a component's pods evenly over the nodes that accept them, and over their zones. */}}
{{- define "efc.spread" -}}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: kubernetes.io/hostname
    whenUnsatisfiable: DoNotSchedule
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels:
        {{- include "efc.selector" . | nindent 8 }}
  # A requirement would exclude all nodes without this label.
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: ScheduleAnyway
    nodeTaintsPolicy: Honor
    labelSelector:
      matchLabels:
        {{- include "efc.selector" . | nindent 8 }}
{{- end -}}

{{/* The sidecar container, which serves volumes from inside the application's pod. */}}
{{- define "efc.sidecar" -}}
name: efc-sidecar
{{ include "efc.image" . }}
args: [sidecar]
restartPolicy: Always
startupProbe:
  exec: {command: [/usr/bin/efc, sidecar, --check]}
  periodSeconds: 1
  failureThreshold: 120
# Kubernetes restarts a hung sidecar while the rest of the pod keeps running.
livenessProbe:
  exec: {command: [/usr/bin/efc, sidecar, --check]}
  timeoutSeconds: 10
# The sidecar runs as the pod's user.
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- with (.Values.sidecars).resources }}
resources:
  {{- toYaml . | nindent 2 }}
{{- end }}
volumeMounts: [{name: efc-sidecar, mountPath: /run/efc}]
{{- end -}}

{{/* Renders a value in CEL for an admission policy. Takes a dict with `value` and `type`. */}}
{{- define "efc.cel" -}}
{{- if has (last (splitList "." .type)) (list "limits" "requests") -}}
{{- /* A map of quantities, which users write as numbers or as text. */}}
{{- $amounts := dict -}}
{{- range $name, $amount := .value -}}
{{- $_ := set $amounts $name (toString $amount) -}}
{{- end -}}
{{- toJson $amounts -}}
{{- else if kindIs "map" .value -}}
{{- $type := .type -}}
{{- $fields := list -}}
{{- range $name, $value := .value -}}
{{- $fields = append $fields (printf "%s: %s" $name (include "efc.cel" (dict "value" $value "type" (printf "%s.%s" $type $name)))) -}}
{{- end -}}
{{- printf "%s{%s}" $type (join ", " $fields) -}}
{{- else if kindIs "slice" .value -}}
{{- $type := .type -}}
{{- $items := list -}}
{{- range .value -}}
{{- $items = append $items (include "efc.cel" (dict "value" . "type" $type)) -}}
{{- end -}}
{{- printf "[%s]" (join ", " $items) -}}
{{- else -}}
{{- toJson .value -}}
{{- end -}}
{{- end -}}
