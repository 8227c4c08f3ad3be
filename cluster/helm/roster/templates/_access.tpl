{{/*
The defaults that differ between a new install and a release of an earlier chart (docs/design/access.md). The config map records them,
because it outlives the StatefulSets in a restore. Each template returns an empty text for "no".
*/}}

{{/* An annotation of the running release. Takes the root and the key. */}}
{{- define "roster.recorded" -}}
{{- $release := (first .).Release }}
{{- lookup "v1" "ConfigMap" $release.Namespace $release.Name | dig "metadata" "annotations" (last .) "" }}
{{- end }}

{{- define "roster.isClosedByDefault" -}}
{{- if or .Release.IsInstall (include "roster.recorded" (list . "roster/closed-by-default")) }}true{{ end }}
{{- end }}

{{- define "roster.hasNetworkPolicy" -}}
{{- $enabled := (.Values.networkPolicy).enabled }}
{{- if ternary $enabled (include "roster.isClosedByDefault" .) (kindIs "bool" $enabled) }}true{{ end }}
{{- end }}

{{/* The peer name that the operator or the install has chosen. */}}
{{- define "roster.peerName" -}}
{{- if and .Values.tls.secret (not .Values.tls.anyPeerName) }}
  {{- $default := and (include "roster.isClosedByDefault" .) (print "*." (include "roster.domain" .)) }}
  {{- or .Values.tls.peerName (include "roster.recorded" (list . "roster/peer-name")) $default }}
{{- end }}
{{- end }}

{{/* The default peer name for a release of an earlier chart, if its certificate has that name. */}}
{{- define "roster.detectedPeerName" -}}
{{- if and .Values.tls.secret (not .Values.tls.anyPeerName) (not (include "roster.peerName" .)) }}
  {{- $name := print "*." (include "roster.domain" .) }}
  {{- if include "roster.certificate" (list . .Values.tls.secret) | contains (include "roster.dnsName" $name) }}
    {{- $name }}
  {{- end }}
{{- end }}
{{- end }}
