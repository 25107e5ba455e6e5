{{- if (.Values.backup).to }}
{{- $part := dict "root" . "part" "backup" }}
{{- $backup := .Values.backup }}
apiVersion: batch/v1
kind: CronJob
metadata:
  # The name of a CronJob has at most 52 characters.
  name: {{ include "efc.name" $part | trunc 52 | trimSuffix "-" }}
  labels:
    {{- include "efc.labels" $part | nindent 4 }}
spec:
  schedule: {{ $backup.schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      activeDeadlineSeconds: 600
      template:
        metadata:
          labels:
            {{- include "efc.selector" $part | nindent 12 }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          {{- with $backup.serviceAccount }}
          serviceAccountName: {{ quote . }}
          {{- end }}
          {{- with .Values.imagePullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- include "efc.placement" .Values.masters | nindent 10 }}
          securityContext:
            runAsNonRoot: true
            fsGroup: 65532
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: backup
              {{- include "efc.image" . | nindent 14 }}
              args:
                - backup
                - --master={{ include "efc.masters" . }}
                - --pki=/etc/efc/admin
                {{- with $backup.options }}
                - {{ print "--option=" . | quote }}
                {{- end }}
                {{- if $backup.secret }}
                - --secret=dir:/etc/efc/key
                {{- end }}
                - {{ print (trimSuffix "/" $backup.to) "/" | quote }}
              securityContext:
                readOnlyRootFilesystem: true
                allowPrivilegeEscalation: false
                capabilities: {drop: [ALL]}
              resources:
                requests: {cpu: 10m, memory: 64Mi}
                limits: {memory: 512Mi}
              volumeMounts:
                - {name: admin, mountPath: /etc/efc/admin}
                {{- if $backup.secret }}
                - {name: key, mountPath: /etc/efc/key}
                {{- end }}
          volumes:
            - name: admin
              secret: {secretName: {{ include "efc.certificate" (dict "root" . "role" "admin") }}, defaultMode: 288}
            {{- with $backup.secret }}
            - name: key
              secret: {secretName: {{ quote . }}, defaultMode: 288}
            {{- end }}
{{- end }}
