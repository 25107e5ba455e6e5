{{- if (.Values.gateway).replicas }}
{{- $part := dict "root" . "part" "gateway" }}
{{- $gateway := .Values.gateway }}
{{- if not (or $gateway.tlsSecret $gateway.noTls) }}
{{- fail "a gateway needs gateway.tlsSecret, or gateway.noTls=true" }}
{{- end }}
{{- if not (or $gateway.keysSecret $gateway.anonymous) }}
{{- fail "a gateway needs gateway.keysSecret, or gateway.anonymous=true" }}
{{- end }}
{{- $secrets := dict "pki" (include "efc.certificate" (dict "root" . "role" "client")) "tls" $gateway.tlsSecret "keys" $gateway.keysSecret }}
apiVersion: v1
kind: Service
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  selector:
    {{- include "efc.selector" $part | nindent 4 }}
  ports:
    - {name: gateway, port: 7490, appProtocol: {{ $gateway.tlsSecret | empty | ternary "http" "https" }}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "efc.name" $part }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  replicas: {{ $gateway.replicas }}
  selector:
    matchLabels:
      {{- include "efc.selector" $part | nindent 6 }}
  template:
    metadata:
      {{- include "efc.podMetadata" $part | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      {{- with $gateway.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with $gateway.serviceAccount }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "efc.placement" $gateway | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: {{ int $gateway.uid }}
        runAsGroup: {{ int $gateway.gid }}
        fsGroup: {{ int $gateway.gid }}
        seccompProfile: {type: RuntimeDefault}
        # Most NFS exports accept only source ports below 1024.
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
      containers:
        - name: gateway
          {{- include "efc.image" . | nindent 10 }}
          args:
            - gateway
            - --listen=[::]:7490
            - --http=[::]:7491
            - {{ $gateway.tlsSecret | empty | ternary "--no-tls" "--tls=/etc/efc/tls" }}
            - {{ $gateway.keysSecret | empty | ternary "--anonymous" "--keys=/etc/efc/keys/keys" }}
            - --log-level={{ .Values.logLevel }}
            - {{ list "-ostaging=/data" $gateway.options | compact | join "," | quote }}
          env:
            {{- include "efc.environment" (dict "root" . "pki" "/etc/efc/pki") | nindent 12 }}
            {{- include "efc.env" . | nindent 12 }}
          {{- with $gateway.envSecret }}
          envFrom: [{secretRef: {name: {{ quote . }}}}]
          {{- end }}
          ports:
            - {name: gateway, containerPort: 7490}
            - {name: http, containerPort: 7491}
          {{- include "efc.liveness" (dict "httpGet" (dict "path" "/livez" "port" "http")) | nindent 10 }}
          readinessProbe:
            httpGet: {path: /_ready, port: gateway, scheme: {{ $gateway.tlsSecret | empty | ternary "HTTP" "HTTPS" }}}
            periodSeconds: 5
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          resources:
            {{- toYaml $gateway.resources | nindent 12 }}
          volumeMounts:
            {{- include "efc.volumeMounts" . | nindent 12 }}
            - {name: data, mountPath: /data}
            {{- range $name, $secret := $secrets }}
            {{- if $secret }}
            - {name: {{ $name }}, mountPath: /etc/efc/{{ $name }}}
            {{- end }}
            {{- end }}
      volumes:
        {{- include "efc.volumes" . | nindent 8 }}
        - {name: data, emptyDir: {}}
        {{- range $name, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $name }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 288}
        {{- end }}
        {{- end }}
{{- end }}
