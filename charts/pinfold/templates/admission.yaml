{{- /* A DaemonSet deletes a pod before it creates the replacement, so a rejection must be found before the DaemonSet changes. */}}
{{- $verdict := include "pinfold.admission" . | fromJson }}
{{- with $verdict.errors }}
  {{- $advice := join "\n" (list
    "Nothing was changed. Change these objects, or the value `resources`; see `pinfold docs helm`."
    "For a LimitRange's min or maxLimitRequestRatio, use another namespace or set resources.requests; a rollout can then preempt a workload."
    "For a LimitRange's max or a ResourceQuota on limits, set resources.limits, or exclude the agent's priority class with the quota's scopeSelector."
    "Raise a ResourceQuota that is used up. To skip this check, set rollout.checkAdmission=false") }}
  {{- fail (printf "namespace %s would reject the agent's pods:%s\n%s" $.Release.Namespace (trim . | nindent 2) $advice) }}
{{- end }}
{{- if and $verdict.createsPods (ne (include "pinfold.policies" . | fromJson).podSecurity "privileged") }}
# The namespace's Pod Security level rejects the agent unless the namespace is exempt. Only the API server knows that.
apiVersion: v1
kind: Pod
metadata:
  name: pinfold-needs-pod-security-level-privileged
  namespace: {{ quote .Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-failed
    pinfold.dev/tolerate-missing: "true"
spec:
  automountServiceAccountToken: false
  {{- include "pinfold.hookPod" . | nindent 2 }}
  containers:
    - name: check
      command: ["true"]
      {{- include "pinfold.image" . | nindent 6 }}
      {{- include "pinfold.restricted" . | nindent 6 }}
      {{- include "pinfold.leastResources" (list . .Values.resources "") | nindent 6 }}
{{- end }}
