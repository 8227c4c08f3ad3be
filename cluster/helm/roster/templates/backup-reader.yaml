{{- $backup := .Values.backup }}
{{- if $backup.reader }}
{{- $shared := pick .Values "priorityClassName" "podSecurityContext" "securityContext" }}
{{- $checksum := list $shared (omit .Values.image "repository" "tag") (pick $backup "claim" "resources" "nodeSelector" "tolerations") | toJson | sha256sum }}
{{- $running := lookup "v1" "Pod" .Release.Namespace (print .Release.Name "-backup-reader") }}
{{- if ne (dig "metadata" "annotations" "roster/pod-checksum" $checksum $running) $checksum }}
  {{- fail "cannot change the backup reader, because a pod is immutable: upgrade with backup.reader=false first" }}
{{- end }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-backup-reader
  labels: {{- include "roster.labels" (list . "backup-reader") | nindent 4 }}
  annotations: {{ merge (dict "roster/pod-checksum" $checksum) .Values.podAnnotations | toJson }}
spec:
  {{- include "roster.pod" (list . $backup) | nindent 2 }}
  terminationGracePeriodSeconds: 1
  containers:
    - name: reader
      {{- include "roster.container" (list . $backup) | nindent 6 }}
      command: [sleep, infinity]
      volumeMounts: [{name: backups, mountPath: /backups}]
  volumes: [{name: backups, persistentVolumeClaim: {claimName: {{ quote $backup.claim }}}}]
{{- end }}
