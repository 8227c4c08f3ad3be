{{- if (.Values.sync).enabled }}
{{- $sync := .Values.sync }}
{{- $name := print .Release.Name "-sync" }}
{{- $labels := include "roster.labels" (list . "sync") }}
{{- $selector := dict "matchLabels" (fromYaml $labels) | toJson }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
{{- /* Releases with the same name may run in several namespaces. */}}
{{- $roleName := print .Release.Namespace "." $name }}
{{- $namespaces := list }}
{{- range $sync.fromNamespaces }}
  {{- if and (gt (len $sync.fromNamespaces) 1) (not (contains "=" .)) }}
    {{- fail (printf "sync.fromNamespaces: name the Roster namespace of each, as in %s=%s" . .) }}
  {{- end }}
  {{- $namespaces = splitList "=" . | first | append $namespaces }}
{{- end }}
{{- range $namespace := uniq $namespaces | default (list "") }}
{{- $kind := ternary "ClusterRole" "Role" (empty $namespace) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ quote $roleName }}
  {{- with $namespace }}
  namespace: {{ quote . }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [services], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ quote $roleName }}
  {{- with $namespace }}
  namespace: {{ quote . }}
  {{- end }}
  labels: {{- $labels | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote $roleName }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }}}]
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $sync.count | default 2 }}
  selector: {{ $selector }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- $account := dict "serviceAccountName" $name "automountServiceAccountToken" true }}
      {{- include "roster.pod" (list . $sync) | fromYaml | merge $account | toYaml | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - {weight: 100, podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {{ $selector }}}}
      containers:
        - name: sync
          {{- include "roster.container" (list . $sync) | nindent 10 }}
          env:
            - name: ROSTER_ENDPOINTS
              value: {{ join "," $sync.endpoints | default (include "roster.endpoints" (list . "voter")) | quote }}
            {{- include "roster.clientEnv" (list . $sync) | indent 12 }}
          args:
            - sync
            - kubernetes
            - --cluster={{ $sync.cluster }}
            - --http-addr={{ include "roster.listenHost" . }}:7480
            {{- range $sync.fromNamespaces }}
            - --from-namespace={{ . }}
            {{- end }}
            {{- with $sync.namespace }}
            - {{ print "--namespace=" . | include "roster.literal" }}
            {{- end }}
            {{- with $sync.ttl }}
            - {{ print "--ttl=" . | include "roster.literal" }}
            {{- end }}
          ports: [{name: metrics, containerPort: 7480}]
          livenessProbe:
            httpGet: {path: /livez, port: 7480}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: 7480}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: client, mountPath: /etc/roster-client, readOnly: true}
      volumes:
        {{- include "roster.clientVolume" (list . $sync) | nindent 8 }}
{{- end }}
