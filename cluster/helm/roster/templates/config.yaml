apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ quote .Release.Name }}
  labels: {{- include "roster.labels" (list . "config") | nindent 4 }}
data:
  roster.toml: {{ include "roster.config" . | quote }}
  agent.toml: {{ quote .Values.agents.extraConfig }}
