{{- range $role, $nodes := dict "voter" .Values.voters "replica" .Values.replicas }}
{{- if $nodes.count }}
{{- $name := include "roster.statefulSet" (list $ $role) }}
{{- $labels := include "roster.labels" (list $ $role) }}
{{- $selector := dict "matchLabels" (fromYaml $labels) | toJson }}
{{- $isVoter := eq $role "voter" }}
{{- $restores := and $isVoter $.Values.restore }}
{{- $pod := include "roster.nodePod" (list $ $role) }}
{{- if $isVoter }}{{ include "roster.checkRollout" (list $ (sha256sum $pod)) }}{{ end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {{ $selector }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  labels: {{- $labels | nindent 4 }}
    roster/member-of: {{ quote $.Release.Name }}
  annotations:
    roster/tls: {{ not (empty $.Values.tls.secret) | quote }}
    roster/restore: {{ quote $restores }}
    roster/pod-checksum: {{ sha256sum $pod | quote }}
    roster/upgrade-while-down: {{ not (empty $.Values.upgradeWhileDown) | quote }}
spec:
  serviceName: {{ $.Release.Name }}-nodes
  replicas: {{ $nodes.count }}
  podManagementPolicy: Parallel  # No voter becomes ready before the others run (docs/design/members.md).
  selector: {{ $selector }}
  template: {{- $pod | nindent 4 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {roster/member-of: {{ quote $.Release.Name }}}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote $nodes.storage.size }}}}
        {{- with $nodes.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- end }}
{{- end }}
