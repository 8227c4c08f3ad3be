{{/* The pod template of a StatefulSet. Takes the root and the role. */}}
{{- define "roster.nodePod" -}}
{{- $root := first . }}
{{- $role := last . }}
{{- $nodes := get $root.Values (print $role "s") }}
{{- $labels := include "roster.labels" (list $root $role) }}
{{- $selector := dict "matchLabels" (fromYaml $labels) | toJson }}
{{- $isVoter := eq $role "voter" }}
{{- $restores := and $isVoter $root.Values.restore }}
{{- $listen := include "roster.listenHost" $root }}
{{- $domain := include "roster.domain" $root }}
{{- $seeds := include "roster.addresses" (list $root "voter" 7500) }}
{{- $initialCluster := list }}
{{- range $ordinal, $address := splitList "," $seeds }}
  {{- $initialCluster = append $initialCluster (printf "%s-%d=%s" $root.Release.Name $ordinal $address) }}
{{- end }}
{{- $hasTls := not (empty $root.Values.tls.secret) }}
{{- $scheme := ternary "HTTPS" "HTTP" $hasTls }}
{{- $checksum := dict "checksum/config" (include "roster.config" $root | sha256sum) }}
{{- /* The cluster autoscaler would otherwise keep a host for the sake of an emptyDir. */}}
{{- $evictable := dict "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes" "tmp" -}}
metadata:
  labels: {{- $labels | nindent 4 }}
    roster/member-of: {{ quote $root.Release.Name }}
  annotations: {{ merge $checksum $root.Values.podAnnotations $evictable | toJson }}
spec:
  {{- include "roster.pod" (list $root $nodes) | nindent 2 }}
  {{- if $isVoter }}
  # A voter waits for another that is down. With much more, autoscalers bypass the disruption budget.
  terminationGracePeriodSeconds: 180
  {{- end }}
  affinity:
    podAntiAffinity:
      {{- if eq $nodes.antiAffinity "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}
      {{- end }}
      preferredDuringSchedulingIgnoredDuringExecution:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - {weight: 100, podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {{ $selector }}}}
        {{- end }}
  {{- if $restores }}
  initContainers:
    - name: restore
      {{- include "roster.container" (list $root $nodes) | nindent 6 }}
      command: [sh, -c, {{ $root.Files.Get "files/wait-for-backup.sh" | include "roster.literal" }}]
      env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
      volumeMounts:
        - {name: data, mountPath: /var/lib/roster}
        - {name: tmp, mountPath: /tmp}
  {{- end }}
  containers:
    - name: roster
      {{- include "roster.container" (list $root $nodes) | nindent 6 }}
      env:
        - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        # Also makes `roster` in the container use the node's admin socket.
        - {name: ROSTER_DATA_DIR, value: /var/lib/roster/data}
        {{- if $isVoter }}
        - {name: ROSTER_STOP_WAITS_FOR_VOTERS, value: "true"}
        {{- end }}
        {{- with include "roster.detectedPeerName" $root }}
        # Unchanged values may name an earlier image, which would refuse the flag.
        - {name: ROSTER_PEER_NAME, value: {{ quote . }}}
        {{- end }}
      args:
        - server
        - --name=$(POD)
        - --role={{ $role }}
        - --config=/etc/roster/roster.toml
        - --client-addr={{ $listen }}:7400
        - --client-advertise-addr=$(POD).{{ $domain }}:7400
        - --peer-addr={{ $listen }}:7500
        - --peer-advertise-addr=$(POD).{{ $domain }}:7500
        - --join={{ $seeds }}
        - {{ ternary "--tls=/etc/roster/tls" "--insecure" $hasTls }}
        {{- with include "roster.peerName" $root }}
        - --peer-name={{ . }}
        {{- end }}
        {{- if $root.Values.tls.clientSecret }}
        - --client-tls=/etc/roster/client-tls
        {{- end }}
        {{- if $root.Values.tls.clientCaSecret }}
        - --client-ca=/etc/roster/client-ca.crt
        {{- end }}
        {{- if $isVoter }}
        - --initial-cluster={{ join "," $initialCluster }}
        {{- end }}
        {{- if $restores }}
        - --restore=/tmp/roster.backup
        {{- end }}
      ports: [{name: client, containerPort: 7400}, {name: peer, containerPort: 7500}]
      startupProbe:
        httpGet: {path: /livez, port: 7400, scheme: {{ $scheme }}}
        periodSeconds: 2
        timeoutSeconds: 5
        failureThreshold: 300
        terminationGracePeriodSeconds: 30
      livenessProbe:
        httpGet: {path: /livez, port: 7400, scheme: {{ $scheme }}}
        timeoutSeconds: 5
        terminationGracePeriodSeconds: 30  # A frozen voter would otherwise get the pod's.
      # A voter's replacement is only ready once it votes, so the disruption budget protects the others.
      readinessProbe:
        httpGet: {path: "/readyz{{ if $isVoter }}?voter{{ end }}", port: 7400, scheme: {{ $scheme }}}
        periodSeconds: 5
        timeoutSeconds: 5
      volumeMounts:
        - {name: data, mountPath: /var/lib/roster}
        - {name: config, mountPath: /etc/roster, readOnly: true}
        - {name: tmp, mountPath: /tmp}
  volumes:
    - {name: tmp, emptyDir: {}}
    - name: config
      projected:
        defaultMode: 0440
        sources: {{- include "roster.configSources" $root | nindent 10 }}
{{- end }}
