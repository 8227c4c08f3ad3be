{{/* The nodes' configuration file. JSON's strings and lists are also valid in TOML. */}}
{{- define "roster.config" -}}
{{- $hosts := include "roster.hosts" (list . .Release.Name) | splitList "," }}
{{- $nodeHosts := include "roster.hosts" (list . (print .Release.Name "-nodes")) | splitList "," -}}
datacenter = {{ toJson .Values.datacenter }}
allowed-host = {{ concat $hosts $nodeHosts .Values.allowedHosts | toJson }}
{{ .Values.extraConfig }}
{{- range .Values.remotes }}

[[remote]]
name = {{ toJson .name }}
endpoints = {{ toJson .endpoints }}
{{- if .caSecret }}
ca = "/etc/roster/remotes/{{ .name }}/ca.crt"
{{- end }}
{{- if .tokenSecret }}
token-file = "/etc/roster/remotes/{{ .name }}/token"
{{- end }}
{{- with .import }}
import = {{ toJson . }}
{{- end }}
{{- with .maxAge }}
max-age = {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* The files in a node's /etc/roster. A remote's secrets are optional, so that datacenters start in any order. */}}
{{- define "roster.configSources" -}}
- configMap: {name: {{ quote .Release.Name }}, items: [{key: roster.toml, path: roster.toml}]}
{{- with .Values.tls.secret }}
- secret:
    name: {{ quote . }}
    items: [{key: tls.crt, path: tls/tls.crt}, {key: tls.key, path: tls/tls.key}, {key: ca.crt, path: tls/ca.crt}]
{{- end }}
{{- with .Values.tls.clientSecret }}
- secret:
    name: {{ quote . }}
    items: [{key: tls.crt, path: client-tls/tls.crt}, {key: tls.key, path: client-tls/tls.key}]
{{- end }}
{{- with .Values.tls.clientCaSecret }}
- secret: {name: {{ quote . }}, items: [{key: ca.crt, path: client-ca.crt}]}
{{- end }}
{{- range $remote := .Values.remotes }}
{{- range $key, $secret := dict "ca.crt" .caSecret "token" .tokenSecret }}
{{- if $secret }}
- secret:
    name: {{ quote $secret }}
    optional: true
    items: [{key: {{ $key }}, path: remotes/{{ $remote.name }}/{{ $key }}}]
{{- end }}
{{- end }}
{{- end }}
{{- end }}
