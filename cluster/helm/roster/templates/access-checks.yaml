{{- /* Refuses values for TLS and tokens that contradict each other, or that would leave a new install open. */}}
{{- $tls := .Values.tls }}
{{- range list "peerName" "anyPeerName" "clientSecret" "clientCaSecret" }}
  {{- if and (get $tls .) (not $tls.secret) }}
    {{- fail (printf "tls.%s needs tls.secret" .) }}
  {{- end }}
{{- end }}
{{- if and $tls.peerName $tls.anyPeerName }}
  {{- fail "set either tls.peerName or tls.anyPeerName" }}
{{- end }}
{{- with include "roster.peerName" . }}
  {{- $der := include "roster.certificate" (list $ $tls.secret) }}
  {{- if and $der (not (contains (include "roster.dnsName" .) $der)) }}
    {{- fail (printf "the certificate in %s lacks the name %s: add it, or set tls.peerName" $tls.secret .) }}
  {{- end }}
{{- end }}
{{- if and (.Values.networkPolicy).clients (not (include "roster.hasNetworkPolicy" .)) }}
  {{- fail "networkPolicy.clients needs networkPolicy.enabled=true" }}
{{- end }}

{{- $agents := .Values.agents }}
{{- if $agents.enabled }}
  {{- if or (and $agents.tlsSecret $agents.insecure) (and $tls.secret (not $agents.tlsSecret) (not $agents.insecure)) }}
    {{- fail "set either agents.tlsSecret, or agents.insecure=true to let the agents' callers send their tokens in plain text" }}
  {{- end }}
  {{- /* Only the open agents of an earlier chart have an emptyDir. With a hostPath, the agent checks this itself. */}}
  {{- if and $agents.tokenSecret (not $agents.tlsSecret) (not $agents.anonymous) }}
    {{- $running := lookup "apps/v1" "DaemonSet" .Release.Namespace (print .Release.Name "-agent") }}
    {{- range dig "spec" "template" "spec" "volumes" list $running }}
      {{- if and (eq .name "data") (hasKey . "emptyDir") }}
        {{- fail "the agents would now give callers without a token only what the cluster gives them: set agents.anonymous to write until all callers have tokens, or else to none" }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if and $agents.tlsOptional (not $agents.tlsSecret) }}
    {{- fail "agents.tlsOptional needs agents.tlsSecret" }}
  {{- end }}
  {{- $anonymous := $agents.anonymous | default (ternary "" "none" (empty $agents.tlsSecret)) }}
  {{- if and (has "dns" $agents.protocols) (eq $anonymous "none") (not $agents.dnsAllow) }}
    {{- fail "agents.dnsAllow is missing: DNS has no tokens, so list the services that it may show, or turn it off" }}
  {{- end }}
  {{- if and $agents.dnsAllow (not (has "dns" $agents.protocols)) }}
    {{- fail "agents.dnsAllow needs dns in agents.protocols" }}
  {{- end }}
  {{- range $key, $secret := pick $agents "tlsSecret" "checkTlsSecret" }}
    {{- if and $tls.secret $secret (include "roster.isNodeSecret" (list $ $secret)) }}
      {{- fail (printf "invalid agents.%s: its certificate would let every agent join as a node" $key) }}
    {{- end }}
  {{- end }}
{{- end }}
