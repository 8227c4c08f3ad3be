{{/* The checks that compare an upgrade with the running release. With `helm template`, `lookup` finds nothing. */}}

{{/*
Refuses to replace the voters' pods if Kubernetes would stop a ready voter while another is down. It goes from the
highest number down, and only waits for the pods that it has passed. Takes the root and the checksum of the new pod.
*/}}
{{- define "roster.checkRollout" -}}
{{- $root := first . }}
{{- $release := $root.Release }}
{{- $running := lookup "apps/v1" "StatefulSet" $release.Namespace $release.Name }}
{{- $checksum := dig "metadata" "annotations" "roster/pod-checksum" "" $running }}
{{- if and (ne $checksum (last .)) (not $root.Values.upgradeWhileDown) }}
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

{{/* The value of a quantity, in thousandths. The API server rewrites 1024Mi as 1Gi. */}}
{{- define "roster.amount" -}}
{{- $unit := regexFind "([KMGTPE]i|[mkMGTPE])$" . }}
{{- $base := ternary 1024 1000 (hasSuffix "i" $unit) }}
{{- $amount := trimSuffix $unit . | float64 }}
{{- if eq $unit "m" }}{{ $amount = divf $amount 1000 }}{{ end }}
{{- range get (dict "k" 1 "K" 1 "M" 2 "G" 3 "T" 4 "P" 5 "E" 6) (trimSuffix "i" $unit) | int | until }}
  {{- $amount = mulf $amount $base }}
{{- end }}
{{- mulf $amount 1000 | ceil }}
{{- end }}

{{/* Refuses a request above its limit. Takes the name of a component and its resources. */}}
{{- define "roster.checkResources" -}}
{{- $component := first . }}
{{- range $name, $limit := (last .).limits }}
  {{- with and $limit (get ((last $).requests | default dict) $name) }}
    {{- if gt (include "roster.amount" (toString .) | float64) (include "roster.amount" (toString $limit) | float64) }}
      {{- fail (printf "%s.resources: the request for %s, %v, is above the limit of %v" $component $name . $limit) }}
    {{- end }}
  {{- end }}
{{- end }}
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
  {{- if ne (include "roster.amount" $size) (include "roster.amount" $nodes.storage.size) }}
    {{- fail (printf "cannot change %s.storage.size from %s in an upgrade: %s" $key $size $advice) }}
  {{- end }}
  {{- if ne (.spec.storageClassName | default "") ($nodes.storage.className | default "") }}
    {{- fail (printf "cannot change %s.storage.className in an upgrade: %s" $key $advice) }}
  {{- end }}
{{- end }}
{{- end }}
