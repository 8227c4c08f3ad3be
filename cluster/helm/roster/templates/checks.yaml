{{- /* Refuses values that contradict each other, or that would harm the running cluster. */}}
{{- $name := .Release.Name }}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" $name) }}
  {{- fail "invalid release name: expected a letter, followed by at most 39 letters, digits or '-'" }}
{{- end }}
{{- if eq (empty .Values.tls.secret) (empty .Values.insecure) }}
  {{- fail "set either tls.secret, or insecure=true for traffic that is neither encrypted nor authenticated" }}
{{- end }}
{{- if gt (add .Values.voters.count .Values.replicas.count) 16 }}
  {{- fail "too many nodes: voters.count and replicas.count may add up to at most 16" }}
{{- end }}
{{- range $key, $client := pick .Values "agents" "backup" "sync" }}
  {{- if and $client.enabled $.Values.tls.secret (not $client.tokenSecret) }}
    {{- fail (printf "%s.tokenSecret is missing: a cluster with TLS requires tokens" $key) }}
  {{- end }}
{{- end }}
{{- if and (or .Values.backup.enabled .Values.backup.reader) (not .Values.backup.claim) }}
  {{- fail "backup.claim is missing: name the volume claim for the backups" }}
{{- end }}
{{- if and (.Values.sync).enabled (not .Values.sync.cluster) }}
  {{- fail "sync.cluster is missing: name this Kubernetes cluster, differently from any other that feeds Roster" }}
{{- end }}
{{- range $key, $component := pick .Values "voters" "replicas" "agents" "backup" "sync" }}
  {{- if or $component.enabled $component.reader (and $component.count (ne $key "sync")) }}
    {{- include "roster.checkResources" (list $key ($component.resources | default dict)) }}
  {{- end }}
{{- end }}
{{- $datacenters := list .Values.datacenter }}
{{- range .Values.remotes }}
  {{- if has .name $datacenters }}
    {{- fail (printf "invalid remote %s: its name must differ from datacenter, and from the other remotes" .name) }}
  {{- end }}
  {{- if and $.Values.tls.secret (not .caSecret) }}
    {{- fail (printf "invalid remote %s: caSecret is missing, and a cluster with TLS only links over TLS" .name) }}
  {{- end }}
  {{- $datacenters = append $datacenters .name }}
{{- end }}

{{- /* A stopping pod never removes its member, so lowering a count would leave dead members behind. */}}
{{- range $role, $nodes := dict "voter" .Values.voters "replica" .Values.replicas }}
  {{- $set := include "roster.statefulSet" (list $ $role) }}
  {{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace $set | dig "spec" "replicas" 0 }}
  {{- range untilStep (int $nodes.count) (int $running) 1 }}
    {{- $pod := printf "%s-%d" $set . }}
    {{- if not (has $pod $.Values.removedMembers) }}
      {{- fail (printf "cannot lower %ss.count: run `roster cluster remove %s`, and list it in removedMembers" $role $pod) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- range list "voter" "replica" }}{{ include "roster.checkStorage" (list $ .) }}{{ end }}

{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "metadata" "annotations" dict }}
{{- /* The first restarted pod couldn't reach the others, and the rollout would stop there. */}}
{{- if eq (get $running "roster/tls") (empty .Values.tls.secret | toString) }}
  {{- fail "cannot turn TLS on or off in a running cluster: save a backup, and restore it with the new values" }}
{{- end }}

{{- /* A node that has other data exits with --restore. */}}
{{- if and .Values.restore (ne (get $running "roster/restore") "true") }}
  {{- range (lookup "v1" "PersistentVolumeClaim" .Release.Namespace "").items }}
    {{- if regexMatch (printf "^data-%s(-replica)?-[0-9]+$" $name) .metadata.name }}
      {{- fail (printf "cannot restore while %s exists: delete the StatefulSets and their volume claims" .metadata.name) }}
    {{- end }}
  {{- end }}
{{- end }}
