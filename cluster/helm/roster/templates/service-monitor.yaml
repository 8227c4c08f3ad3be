{{- if .Values.serviceMonitor.enabled }}
{{- $labels := include "roster.labels" (list . "nodes") | fromYaml }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ merge dict .Values.serviceMonitor.labels $labels | toJson }}
spec:
  selector: {matchLabels: {{ toJson $labels }}}
  endpoints:
    - port: client
      interval: {{ quote .Values.serviceMonitor.interval }}
      # The alerting rules expect one job for each cluster, with a name that starts with "roster".
      relabelings: [{action: replace, targetLabel: job, replacement: roster/{{ .Release.Namespace }}/{{ .Release.Name }}}]
      {{- with or .Values.tls.clientSecret .Values.tls.secret }}
      scheme: https
      tlsConfig:
        ca: {secret: {name: {{ quote . }}, key: ca.crt}}
        serverName: {{ $.Release.Name }}-0.{{ include "roster.domain" $ }}
      {{- end }}
{{- end }}
