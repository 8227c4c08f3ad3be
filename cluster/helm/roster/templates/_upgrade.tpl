{{/* The checks that compare an upgrade with the running release. With `helm template`, `lookup` finds nothing. */}}

{{/*
Refuses to replace the voters' pods if Kubernetes would stop a ready voter while another is down. It goes from the
highest number down, and only waits for the pods that it has passed. Takes the root and the checksum of the new pod.
*/}}
{{- define "roster.checkRollout" -}}
{{- $root := first . }}
{{- $release := $root.Release }}
{{- $running := lookup "apps/v1" "StatefulSet" $release.Namespace $release.Name }}
{{- $isChanged := ne (dig "metadata" "annotations" "roster/pod-checksum" "" $running) (last .) }}
{{- if and $isChanged (not $root.Values.upgradeWhileDown) }}
  {{- $down := "" }}
  {{- range until (min (dig "spec" "replicas" 0 $running) $root.Values.voters.count | int) }}
    {{- $name := printf "%s-%d" $release.Name . }}
    {{- $isReady := false }}
    {{- range lookup "v1" "Pod" $release.Namespace $name | dig "status" "conditions" list }}
      {{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}
    {{- end }}
    {{- if not $isReady }}
      {{- $down = $name }}
    {{- else if $down }}
      {{- $advice := "wait for it, or see \"Upgrade while a voter is down\" in docs/operate/kubernetes.md" }}
      {{- fail (printf "cannot restart %s while %s isn't ready: %s" $name $down $advice) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The number of bytes in a quantity. The API server rewrites 1024Mi as 1Gi. */}}
{{- define "roster.bytes" -}}
{{- $unit := regexFind "([KMGTPE]i|[mkMGTPE])$" . }}
{{- $base := ternary 1024 1000 (hasSuffix "i" $unit) }}
{{- $bytes := trimSuffix $unit . | float64 }}
{{- if eq $unit "m" }}{{ $bytes = divf $bytes 1000 }}{{ end }}
{{- range get (dict "k" 1 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (trimSuffix "i" $unit) | int | until }}
  {{- $bytes = mulf $bytes $base }}
{{- end }}
{{- ceil $bytes | int64 }}
{{- end }}

{{/* Refuses a change of the volume claim template, which is immutable. Takes the root and the role. */}}
{{- define "roster.checkStorage" -}}
{{- $root := first . }}
{{- $key := print (last .) "s" }}
{{- $nodes := get $root.Values $key }}
{{- $running := lookup "apps/v1" "StatefulSet" $root.Release.Namespace (include "roster.statefulSet" .) }}
{{- range and $nodes.count (dig "spec" "volumeClaimTemplates" list $running) | default list }}
  {{- $size := .spec.resources.requests.storage }}
  {{- $advice := "see \"Change the volumes\" in docs/operate/kubernetes.md" }}
  {{- if ne (include "roster.bytes" $size) (include "roster.bytes" $nodes.storage.size) }}
    {{- fail (printf "cannot change %s.storage.size from %s in an upgrade: %s" $key $size $advice) }}
  {{- end }}
  {{- if ne (.spec.storageClassName | default "") ($nodes.storage.className | default "") }}
    {{- fail (printf "cannot change %s.storage.className in an upgrade: %s" $key $advice) }}
  {{- end }}
{{- end }}
{{- end }}
