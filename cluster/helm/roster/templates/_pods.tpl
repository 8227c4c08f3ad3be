{{/* The parts that several pods share. Each template takes the root and the values of a component. */}}

{{- define "roster.pod" -}}
{{- $values := (first .).Values -}}
automountServiceAccountToken: false
{{- /* A service named roster would otherwise set variables that start with ROSTER_. */}}
enableServiceLinks: false
securityContext: {{ toJson $values.podSecurityContext }}
{{- with $values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with $values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with (last .).nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with (last .).tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{- define "roster.container" -}}
{{- $root := first . }}
{{- $image := $root.Values.image -}}
image: {{ printf "%s:%s" $image.repository ($image.tag | default $root.Chart.AppVersion) | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
securityContext: {{ toJson $root.Values.securityContext }}
resources: {{ toJson (last .).resources }}
{{- end }}

{{- define "roster.clientEnv" -}}
{{- if (first .).Values.tls.secret }}
- {name: ROSTER_CA, value: /etc/roster-client/ca.crt}
{{- end }}
{{- if (last .).tokenSecret }}
- {name: ROSTER_TOKEN_FILE, value: /etc/roster-client/token}
{{- end }}
{{- end }}

{{/* A client gets the CA's certificate, but never the nodes' key. */}}
{{- define "roster.clientVolume" -}}
- name: client
  {{- if or (first .).Values.tls.secret (last .).tokenSecret }}
  projected:
    defaultMode: 0440
    sources:
      {{- with or (first .).Values.tls.clientSecret (first .).Values.tls.secret }}
      - secret: {name: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
      {{- end }}
      {{- with (last .).tokenSecret }}
      - secret: {name: {{ quote . }}, items: [{key: token, path: token}]}
      {{- end }}
  {{- else }}
  projected: {sources: []}  # An emptyDir would keep the cluster autoscaler from removing the host.
  {{- end }}
{{- end }}
