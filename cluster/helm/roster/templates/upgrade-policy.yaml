{{- /*
With `helm template`, roster.checkRollout can't see the voters, so the API server checks instead. The policy has no
namespace. `helm install` leaves it out, and so needs no rights beyond the release's namespace.
*/}}
{{- $isConnected := lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}
{{- if and (not $isConnected) (not .Values.upgradeWhileDown) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
{{- $name := printf "%s.%s-upgrade" .Release.Namespace .Release.Name | quote }}
{{- $labels := include "roster.labels" (list . "voter") }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  matchConstraints:
    namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}}
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets]
        resourceNames: [{{ quote .Release.Name }}]
  variables:
    - {name: ready, expression: "oldObject.status.?readyReplicas.orValue(0)"}
    # A rollout that is stuck at its first pod would replace that pod again before any other.
    # A stopping pod counts as ready, but not as current.
    - name: isStuckAtFirst
      expression: >-
        oldObject.status.?currentRevision != oldObject.status.?updateRevision
        && oldObject.status.?updatedReplicas.orValue(0) == 1 && variables.ready == oldObject.spec.replicas - 1
        && oldObject.status.?currentReplicas.orValue(0) == variables.ready
  validations:
    - expression: >-
        object.spec.template == oldObject.spec.template
        || variables.ready >= oldObject.spec.replicas || variables.ready >= object.spec.replicas
        || variables.ready == 0 || variables.isStuckAtFirst
        || object.metadata.?annotations[?"roster/upgrade-while-down"].orValue("") == "true"
      message: >-
        cannot restart the voters while one isn't ready: wait for it,
        or see "Upgrade while a voter is down" in docs/operate/kubernetes.md
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
