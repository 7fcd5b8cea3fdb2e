{{ include "pinfold.list" (include "pinfold.agentPolicies" .) }}

{{- define "pinfold.agentPolicies" -}}
{{- /* pinfold-own-node-evictions does not protect a pod that is too new to be in the API server's cache. */}}
{{- /* Argo CD ignores the order of a List, and applies roles before policies of the same wave. */}}
{{- $first := dict "argocd.argoproj.io/sync-wave" "-1" -}}
{{ include "pinfold.ownNodePolicy" (dict "account" "pinfold" "namespace" .Release.Namespace "annotations" $first) }}
---
# Limits evictions to the agent's own node. An Eviction names no node, so each pod of its namespace is a parameter. That takes
# time, so the policy selects only Evictions with the agent's label, which pinfold-own-node requires of the agent.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pinfold-own-node-evictions
  annotations: {{ toJson $first }}
spec:
  paramKind: {apiVersion: v1, kind: Pod}
  matchConstraints:
    objectSelector:
      matchLabels: {app.kubernetes.io/managed-by: pinfold}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
  matchConditions:
    - {name: agent, expression: 'request.userInfo.username == "system:serviceaccount:{{ .Release.Namespace }}:pinfold"'}
  validations:
    - message: the agent may evict pods of its own node only
      expression: >
        params.metadata.name != request.name
          || params.spec.?nodeName.orValue("") == request.userInfo.extra[?"authentication.kubernetes.io/node-name"][0].orValue("-")
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pinfold-own-node-evictions
  annotations: {{ toJson $first }}
spec:
  policyName: pinfold-own-node-evictions
  paramRef: {selector: {}, parameterNotFoundAction: Allow}
  validationActions: [Deny]
{{- end }}
