{{- if .Values.cleanup.enabled }}
{{- $phase := include "pinfold.cleanupPhase" . }}
{{- $hook := dict "helm.sh/hook" $phase "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed" -}}
# Helm does not wait for a DaemonSet, so this pod runs until every node is released. It is not in a Job, because Helm would
# then not show why the API server rejects it.
apiVersion: v1
kind: Pod
metadata:
  name: pinfold-cleanup
  namespace: {{ quote .Release.Namespace }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "2"
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
    pinfold.dev/tolerate-missing: "true"
spec:
  serviceAccountName: pinfold-cleanup
  priorityClassName: pinfold-cleanup
  {{- include "pinfold.hookPod" . | nindent 2 }}
  containers:
    - name: wait
      args:
        - cleanup
        - wait
        - --namespace={{ .Release.Namespace }}
        - --timeout={{ .Values.cleanup.timeoutSeconds }}
        {{- if eq $phase "pre-delete" }}
        - --delete-agents
        {{- end }}
      {{- include "pinfold.nodeContainer" . | nindent 6 }}
      securityContext: {{- toYaml .Values.securityContext | nindent 8 }}
      {{- include "pinfold.leastResources" (list . .Values.resources "pinfold-cleanup") | nindent 6 }}
      volumeMounts: # to raise the pod's CPU weight
        {{- include "pinfold.hostMount" (list "cgroup" "/sys/fs/cgroup" false) | nindent 8 }}
  volumes:
    - {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pinfold-cleanup
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ toJson $hook }}
rules:
  - {apiGroups: [""], resources: [events], verbs: [list]} # why a cleanup pod was not created
  {{- if eq $phase "pre-delete" }}
  - apiGroups: [apps]
    resources: [daemonsets]
    verbs: [delete]
    resourceNames:
      {{- range include "pinfold.pools" . | fromJsonArray }}
      - pinfold{{ .suffix }}
      - pinfold-device-plugin{{ .suffix }}
      {{- end }}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pinfold-cleanup
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ toJson $hook }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pinfold-cleanup}
subjects:
  - {kind: ServiceAccount, name: pinfold-cleanup, namespace: {{ quote .Release.Namespace }}}
---
# A pod that has not started has no log. Helm deletes it after the timeout, and prints this warning of the API server.
# Helm 3.17 prints no log at all, so the second warning repeats the pod's termination message.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pinfold-cleanup-started
  annotations: {{ toJson $hook }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    namespaceSelector:
      matchLabels: {kubernetes.io/metadata.name: {{ quote .Release.Namespace }}}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods], resourceNames: [pinfold-cleanup]}
  variables:
    - name: reasons
      expression: >
        ([oldObject.status] + oldObject.status.?conditions.orValue([]).filter(each, each.type == "PodScheduled")
          + oldObject.status.?containerStatuses.orValue([]).map(each, has(each.state.waiting), each.state.waiting))
          .map(each, has(each.reason), string(each.reason) + ": " + string(each.?message.orValue("no details")))
    - name: messages
      expression: >
        oldObject.status.?containerStatuses.orValue([]).map(each, string(each.?state.?terminated.?message.orValue("")))
          .filter(each, each != "")
  validations:
    - expression: oldObject.status.phase != "Pending" && !has(oldObject.status.reason)
      messageExpression: >
        "pod pinfold-cleanup did not start on " + string(oldObject.spec.?nodeName.orValue("any node")) + ": "
          + (size(variables.reasons) == 0 ? "the node has not responded" : variables.reasons.join("; ").replace("\n", " "))
    - expression: size(variables.messages) == 0
      messageExpression: variables.messages.join("").replace("\n", " | ")
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pinfold-cleanup-started
  annotations: {{ toJson $hook }}
spec: {policyName: pinfold-cleanup-started, validationActions: [Warn]}
{{- end }}
