{{- $backup := .Values.backup }}
{{- if $backup.reader }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-backup-reader
  labels: {{- include "roster.labels" (list . "backup-reader") | nindent 4 }}
  annotations: {{ toJson .Values.podAnnotations }}
spec:
  {{- include "roster.pod" (list . $backup) | nindent 2 }}
  terminationGracePeriodSeconds: 1
  containers:
    - name: reader
      {{- include "roster.container" (list . $backup) | nindent 6 }}
      command: [sleep, infinity]
      volumeMounts: [{name: backups, mountPath: /backups, readOnly: true}]
  volumes: [{name: backups, persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}}]
{{- end }}
