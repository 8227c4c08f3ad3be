{{- $backup := .Values.backup }}
{{- if $backup.enabled }}
{{- $labels := include "roster.labels" (list . "backup") }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- $labels | nindent 4 }}
spec:
  schedule: {{ quote $backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 1800  # A job that hangs would prevent all later backups.
      template:
        metadata:
          labels: {{- $labels | nindent 12 }}
          annotations: {{ toJson .Values.podAnnotations }}
        spec:
          {{- include "roster.pod" (list . $backup) | nindent 10 }}
          restartPolicy: Never
          containers:
            - name: backup
              {{- include "roster.container" (list . $backup) | nindent 14 }}
              command: [sh, -c, {{ .Files.Get "files/back-up.sh" | include "roster.literal" }}]
              env:
                - {name: DIRECTORY, value: /backups/{{ .Release.Name }}}
                - {name: KEEP, value: {{ int $backup.keep | quote }}}
                - {name: ROSTER_ENDPOINTS, value: {{ include "roster.endpoints" (list . "voter") | quote }}}
                {{- include "roster.clientEnv" (list . $backup) | indent 16 }}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: client, mountPath: /etc/roster-client, readOnly: true}
          volumes:
            - {name: backups, persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}}
            {{- include "roster.clientVolume" (list . $backup) | nindent 12 }}
{{- end }}
