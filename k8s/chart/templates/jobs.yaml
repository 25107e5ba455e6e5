{{- /* The scheduled commands: the backup, and each entry of `syncs`. */}}
{{- $jobs := list }}
{{- if (.Values.backup).to }}
{{- with .Values.backup }}
{{- $args := list (print (trimSuffix "/" .to) "/") }}
{{- with .options }}{{ $args = append $args (print "--option=" .) }}{{ end }}
{{- with .secret }}{{ $args = append $args (print "--secret=dir:/etc/efc/keys/" .) }}{{ end }}
{{- $jobs = append $jobs (merge (dict "part" "backup" "command" "backup" "args" $args "secrets" (compact (list .secret)) "deadline" 600 "defaultLimit" "512Mi") .) }}
{{- end }}
{{- end }}
{{- range $name, $sync := .Values.syncs }}
{{- $jobs = append $jobs (merge (dict "part" (print "sync-" $name) "command" "sync") $sync (dict "defaultLimit" "2Gi")) }}
{{- end }}
{{- range $job := $jobs }}
{{- $part := dict "root" $ "part" .part }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  # The name of a CronJob has at most 52 characters.
  name: {{ include "efc.name" $part | trunc 52 | trimSuffix "-" }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      {{- with .deadline }}
      activeDeadlineSeconds: {{ . }}
      {{- end }}
      template:
        metadata:
          {{- include "efc.podMetadata" $part | nindent 10 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with .serviceAccount }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- with $.Values.imagePullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- include "efc.placement" $.Values.masters | nindent 10 }}
          securityContext:
            runAsNonRoot: true
            fsGroup: 65532
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: {{ .command }}
              {{- include "efc.image" $ | nindent 14 }}
              args:
                - {{ .command }}
                - --master={{ include "efc.masters" $ }}
                - --pki=/etc/efc/admin
                {{- toYaml .args | nindent 16 }}
              {{- with $.Values.env }}
              env:
                {{- toYaml . | nindent 16 }}
              {{- end }}
              {{- with .envSecret }}
              envFrom: [{secretRef: {name: {{ quote . }}}}]
              {{- end }}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 10m, memory: 64Mi}
                limits: {memory: {{ .memoryLimit | default .defaultLimit | replace "iB" "i" }}}
              volumeMounts:
                {{- include "efc.volumeMounts" $ | nindent 16 }}
                - {name: admin, mountPath: /etc/efc/admin}
                {{- range $i, $secret := .secrets }}
                - {name: key-{{ $i }}, mountPath: /etc/efc/keys/{{ $secret }}}
                {{- end }}
          volumes:
            {{- include "efc.volumes" $ | nindent 12 }}
            - name: admin
              secret: {secretName: {{ include "efc.certificate" (dict "root" $ "role" "admin") }}, defaultMode: 288}
            {{- range $i, $secret := .secrets }}
            - name: key-{{ $i }}
              secret: {secretName: {{ quote $secret }}, defaultMode: 288}
            {{- end }}
{{- end }}
