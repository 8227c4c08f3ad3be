{{/* The labels of a component, which also select its pods. Takes the root and the component's name. */}}
{{- define "roster.labels" -}}
app.kubernetes.io/name: roster
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The name of a StatefulSet. Takes the root and the role. */}}
{{- define "roster.statefulSet" -}}
{{ (first .).Release.Name }}{{ if eq (last .) "replica" }}-replica{{ end }}
{{- end }}

{{/* The domain in which each node has its name. */}}
{{- define "roster.domain" -}}
{{ .Release.Name }}-nodes.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The addresses of the nodes with a role, separated by commas. Takes the root, the role and the port. */}}
{{- define "roster.addresses" -}}
{{- $root := index . 0 }}
{{- $role := index . 1 }}
{{- $port := index . 2 }}
{{- range until (int (get $root.Values (print $role "s")).count) }}
{{- if . }},{{ end }}
{{- include "roster.statefulSet" (list $root $role) }}-{{ . }}.{{ include "roster.domain" $root }}:{{ $port }}
{{- end }}
{{- end }}

{{/* The value of ROSTER_ENDPOINTS. Takes the root and a role. Without TLS, only http:// lets a client send a token. */}}
{{- define "roster.endpoints" -}}
{{- if not (first .).Values.tls.secret }}http://{{ end }}
{{- include "roster.addresses" (append . 7400) }}
{{- end }}

{{/* The names under which pods reach a service, separated by commas. Takes the root and the service's name. */}}
{{- define "roster.hosts" -}}
{{- $host := printf "%s.%s" (last .) (first .).Release.Namespace -}}
{{ last . }},{{ $host }},{{ $host }}.svc,{{ $host }}.svc.{{ (first .).Values.clusterDomain }}
{{- end }}

{{/* Quotes an argument, and keeps Kubernetes from expanding $(NAME) in it. */}}
{{- define "roster.literal" -}}
{{ replace "$" "$$" . | quote }}
{{- end }}

{{/* The host on which the pods listen. */}}
{{- define "roster.listenHost" -}}
{{ if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end }}
{{- end }}
