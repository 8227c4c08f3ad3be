{{- if include "roster.hasNetworkPolicy" . }}
{{- $nodes := dict "matchLabels" (dict "roster/member-of" .Release.Name) | toJson }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "roster.labels" (list . "nodes") | nindent 4 }}
spec:
  podSelector: {{ $nodes }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7500}]
      from: [{podSelector: {{ $nodes }}}]
    - ports: [{port: 7400}]
      {{- with (.Values.networkPolicy).clients }}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: roster, app.kubernetes.io/instance: {{ quote $.Release.Name }}}
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
