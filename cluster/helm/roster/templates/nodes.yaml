{{- $domain := include "roster.domain" . }}
{{- $seeds := include "roster.addresses" (list . "voter" 7500) }}
{{- $initialCluster := list }}
{{- range $ordinal, $address := splitList "," $seeds }}
  {{- $initialCluster = append $initialCluster (printf "%s-%d=%s" $.Release.Name $ordinal $address) }}
{{- end }}
{{- $hasTls := not (empty .Values.tls.secret) }}
{{- $scheme := ternary "HTTPS" "HTTP" $hasTls }}
{{- $checksum := dict "checksum/config" (include "roster.config" . | sha256sum) }}

{{- range $role, $nodes := dict "voter" .Values.voters "replica" .Values.replicas }}
{{- if $nodes.count }}
{{- $name := include "roster.statefulSet" (list $ $role) }}
{{- $labels := include "roster.labels" (list $ $role) }}
{{- $selector := dict "matchLabels" (fromYaml $labels) | toJson }}
{{- $isVoter := eq $role "voter" }}
{{- $restores := and $isVoter $.Values.restore }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ quote $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {{ $selector }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ quote $name }}
  labels: {{- $labels | nindent 4 }}
    roster/member-of: {{ quote $.Release.Name }}
  annotations: {roster/tls: {{ quote $hasTls }}, roster/restore: {{ quote $restores }}}
spec:
  serviceName: {{ $.Release.Name }}-nodes
  replicas: {{ $nodes.count }}
  podManagementPolicy: Parallel  # The cluster only forms when all voters are running.
  selector: {{ $selector }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
        roster/member-of: {{ quote $.Release.Name }}
      annotations: {{ merge $checksum $.Values.podAnnotations | toJson }}
    spec:
      {{- include "roster.pod" (list $ $nodes) | nindent 6 }}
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
          {{- include "roster.container" (list $ $nodes) | nindent 10 }}
          command: [sh, -c, {{ $.Files.Get "files/wait-for-backup.sh" | include "roster.literal" }}]
          env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          volumeMounts:
            - {name: data, mountPath: /var/lib/roster}
            - {name: tmp, mountPath: /tmp}
      {{- end }}
      containers:
        - name: roster
          {{- include "roster.container" (list $ $nodes) | nindent 10 }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # Also makes `roster` in the container use the node's admin socket.
            - {name: ROSTER_DATA_DIR, value: /var/lib/roster/data}
            {{- with include "roster.detectedPeerName" $ }}
            # Unchanged values may name an earlier image, which would refuse the flag.
            - {name: ROSTER_PEER_NAME, value: {{ quote . }}}
            {{- end }}
          args:
            - server
            - --name=$(POD)
            - --role={{ $role }}
            - --config=/etc/roster/roster.toml
            - --client-addr=0.0.0.0:7400
            - --client-advertise-addr=$(POD).{{ $domain }}:7400
            - --peer-addr=0.0.0.0:7500
            - --peer-advertise-addr=$(POD).{{ $domain }}:7500
            - --join={{ $seeds }}
            - {{ ternary "--tls=/etc/roster/tls" "--insecure" $hasTls }}
            {{- with include "roster.peerName" $ }}
            - --peer-name={{ . }}
            {{- end }}
            {{- if $.Values.tls.clientSecret }}
            - --client-tls=/etc/roster/client-tls
            {{- end }}
            {{- if $.Values.tls.clientCaSecret }}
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
          livenessProbe:
            httpGet: {path: /livez, port: 7400, scheme: {{ $scheme }}}
            timeoutSeconds: 5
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
            sources: {{- include "roster.configSources" $ | nindent 14 }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels: {roster/member-of: {{ quote $.Release.Name }}}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ quote $nodes.storage.size }}}}
        {{- with $nodes.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
{{- end }}
{{- end }}
