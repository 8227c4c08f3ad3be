{{- $agents := .Values.agents }}
{{- if $agents.enabled }}
{{- $name := print .Release.Name "-agent" }}
{{- $labels := include "roster.labels" (list . "agent") }}
{{- $ports := dict "consul" 8500 "dns" 8600 "eureka" 8761 "redis" 6379 "zookeeper" 2181 }}
{{- /* Consul's registrations must outlast the pod. The other protocols keep their state in the cluster. */}}
{{- $hasData := or $agents.hostPath (has "consul" $agents.protocols) }}
{{- $source := ternary "voter" "replica" (empty .Values.replicas.count) }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  internalTrafficPolicy: Local  # Consul's clients must always reach the agent with which they have registered.
  selector: {{- $labels | nindent 4 }}
  ports:
    {{- range $agents.protocols }}
    - {name: {{ . }}, port: {{ get $ports . }}, protocol: TCP}
    {{- end }}
    {{- if has "dns" $agents.protocols }}
    - {name: dns-udp, port: {{ $ports.dns }}, protocol: UDP}
    {{- end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ merge (dict "checksum/config" (sha256sum $agents.extraConfig)) .Values.podAnnotations | toJson }}
    spec:
      {{- include "roster.pod" (list . $agents) | nindent 6 }}
      {{- if and $hasData (not $agents.hostPath) }}
      initContainers:
        # The kubelet creates a host's directory for root, and doesn't apply fsGroup to it.
        - name: own-data
          {{- $container := include "roster.container" (list . $agents) | fromYaml }}
          {{- $asRoot := dict "runAsUser" 0 "runAsNonRoot" false "capabilities" (dict "drop" (list "ALL") "add" (list "CHOWN")) }}
          {{- range $key, $value := $asRoot }}{{ $_ := set $container.securityContext $key $value }}{{ end }}
          {{- toYaml $container | nindent 10 }}
          command: [chown, {{ .Values.podSecurityContext.runAsUser | default 7400 | int | quote }}, /var/lib/roster]
          volumeMounts:
            - {name: data, mountPath: /var/lib/roster}
      {{- end }}
      containers:
        - name: agent
          {{- include "roster.container" (list . $agents) | nindent 10 }}
          env:
            - {name: HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: ROSTER_ENDPOINTS, value: {{ include "roster.endpoints" (list . $source) | quote }}}
            {{- include "roster.clientEnv" (list . $agents) | indent 12 }}
          args:
            - agent
            - --name=$(HOST)
            {{- if $hasData }}
            - --data-dir=/var/lib/roster/agent
            {{- end }}
            - --config=/etc/roster/agent.toml
            - --datacenter={{ .Values.datacenter }}
            - --allowed-host={{ include "roster.hosts" (list . $name) }}
            - {{ print "--namespace=" $agents.namespace | include "roster.literal" }}
            - {{ ternary "--insecure" "--client-tls=/etc/roster-tls" (empty $agents.tlsSecret) }}
            {{- if $agents.tlsOptional }}
            - --tls-optional
            {{- end }}
            {{- with $agents.anonymous }}
            - --anonymous={{ . }}
            {{- end }}
            {{- range $agents.dnsAllow }}
            - {{ print "--dns-allow=" . | include "roster.literal" }}
            {{- end }}
            {{- if $agents.checkTlsSecret }}
            - --check-tls=/etc/roster-check-tls
            {{- end }}
            {{- if gt (int .Values.replicas.count) 1 }}
            - --only-endpoints
            {{- end }}
            {{- range $agents.protocols }}
            - --{{ . }}={{ include "roster.listenHost" $ }}:{{ get $ports . }}
            {{- end }}
            {{- with $agents.import }}
            - {{ print "--import=" . | include "roster.literal" }}
            {{- end }}
            {{- if not $agents.remotes }}
            - --no-remotes
            {{- end }}
          # There is no readiness probe: an agent that has loaded the registry keeps serving while the cluster is down.
          startupProbe:
            {{- with without $agents.protocols "dns" "redis" "zookeeper" }}
            httpGet: {path: /readyz, port: {{ get $ports (first .) }}{{ if $agents.tlsSecret }}, scheme: HTTPS{{ end }}}
            {{- else }}
            tcpSocket: {port: {{ get $ports (first $agents.protocols) }}}
            {{- end }}
            periodSeconds: 2
            failureThreshold: 300
          volumeMounts:
            {{- if $hasData }}
            - {name: data, mountPath: /var/lib/roster}
            {{- end }}
            - {name: config, mountPath: /etc/roster, readOnly: true}
            - {name: client, mountPath: /etc/roster-client, readOnly: true}
            {{- if $agents.tlsSecret }}
            - {name: tls, mountPath: /etc/roster-tls, readOnly: true}
            {{- end }}
            {{- if $agents.checkTlsSecret }}
            - {name: check-tls, mountPath: /etc/roster-check-tls, readOnly: true}
            {{- end }}
      volumes:
        {{- range $volume, $secret := dict "tls" $agents.tlsSecret "check-tls" $agents.checkTlsSecret }}
        {{- with $secret }}
        - {name: {{ $volume }}, projected: {defaultMode: 0440, sources: [{secret: {name: {{ quote . }}}}]}}
        {{- end }}
        {{- end }}
        {{- if $agents.hostPath }}
        - {name: data, hostPath: {path: {{ quote $agents.hostPath }}, type: Directory}}
        {{- else if $hasData }}
        - {name: data, hostPath: {path: /var/lib/roster-agents/{{ .Release.Namespace }}/{{ .Release.Name }}, type: DirectoryOrCreate}}
        {{- end }}
        - name: config
          configMap: {name: {{ quote .Release.Name }}, items: [{key: agent.toml, path: agent.toml}]}
        {{- include "roster.clientVolume" (list . $agents) | nindent 8 }}
{{- end }}
