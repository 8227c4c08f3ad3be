apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "roster.labels" (list . "config") | nindent 4 }}
  annotations:
    roster/closed-by-default: {{ include "roster.isClosedByDefault" . | quote }}
    {{- with include "roster.peerName" . }}
    roster/peer-name: {{ quote . }}
    {{- end }}
data:
  roster.toml: {{ include "roster.config" . | quote }}
  agent.toml: {{ quote .Values.agents.extraConfig }}
