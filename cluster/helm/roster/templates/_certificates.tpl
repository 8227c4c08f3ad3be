{{/* Inspects the certificates in secrets. Helm can't parse them, so these templates search their DER encoding. */}}

{{/* A file of a secret, or nothing if Helm can't see it. Takes the root, the secret's name and the key. */}}
{{- define "roster.secretFile" -}}
{{- lookup "v1" "Secret" (first .).Release.Namespace (index . 1) | dig "data" (last .) "" | b64dec }}
{{- end }}

{{/* The first certificate in tls.crt, as DER. Takes the root and the secret's name. */}}
{{- define "roster.certificate" -}}
{{- $pem := include "roster.secretFile" (append . "tls.crt") | regexFind "BEGIN CERTIFICATE-----[^-]+" }}
{{- trimPrefix "BEGIN CERTIFICATE-----" $pem | nospace | b64dec }}
{{- end }}

{{/* The encoding of an alternative name with up to 127 characters: its tag, its length and its text. */}}
{{- define "roster.dnsName" -}}
{{- printf "\x82%c%s" (len .) . }}
{{- end }}

{{/* Returns "true" if the nodes evidently accept a secret's certificate from a peer. Takes the root and its name. */}}
{{- define "roster.isNodeSecret" -}}
{{- $root := first . }}
{{- $nodes := $root.Values.tls.secret }}
{{- $der := include "roster.certificate" . }}
{{- $ca := include "roster.secretFile" (append . "ca.crt") }}
{{- $hasCa := and $ca (include "roster.secretFile" (list $root $nodes "ca.crt") | contains $ca) }}
{{- $name := or (include "roster.peerName" $root) (include "roster.detectedPeerName" $root) }}
{{- $hasName := or (not $name) (contains (include "roster.dnsName" $name) $der) }}
{{- $extendedKeyUsage := "\x06\x03\x55\x1d\x25" }}
{{- $serverAuth := "\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x01" }}
{{- $clientAuth := "\x06\x08\x2b\x06\x01\x05\x05\x07\x03\x02" }}
{{- $hasUsage := or (not (contains $extendedKeyUsage $der)) (and (contains $serverAuth $der) (contains $clientAuth $der)) }}
{{- if or (eq (last .) $nodes) (and $der $hasCa $hasName $hasUsage) }}true{{ end }}
{{- end }}
