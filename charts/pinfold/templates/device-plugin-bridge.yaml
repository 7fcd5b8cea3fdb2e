{{- /*
Up to 0.4.0, the agent is the device plugin. An upgrade would stop the first agents before the plugin's pods have started, so
this hook starts temporary ones. Helm deletes them at once, but a terminating plugin serves until its successor has started.
*/}}
{{- $hook := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed" }}
{{- $isNeeded := false }}
{{- range $pool := include "pinfold.pools" . | fromJsonArray }}
{{- if and $pool.hadPlugin (kindIs "map" $pool.config.devicePlugin) }}
{{- if not (lookup "apps/v1" "DaemonSet" $.Release.Namespace (printf "pinfold-device-plugin%s" $pool.suffix)) }}
{{- $isNeeded = true }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold-device-plugin-bridge{{ $pool.suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {app.kubernetes.io/name: pinfold-device-plugin-bridge}
  annotations: {{ toJson $hook }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold-device-plugin-bridge, pinfold.dev/pool: {{ quote $pool.name }}}
  template: {{- include "pinfold.devicePluginPod" (list $ $pool "pinfold-device-plugin-bridge") }}
{{- end }}
{{- end }}
{{- end }}
{{- if $isNeeded }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: pinfold-device-plugin-bridge
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ toJson $hook }}
rules:
  - {apiGroups: [apps], resources: [daemonsets], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: pinfold-device-plugin-bridge
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ toJson $hook }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pinfold-device-plugin-bridge}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: {{ quote .Release.Namespace }}}
---
apiVersion: v1
kind: Pod
metadata:
  name: pinfold-device-plugin-bridge
  namespace: {{ quote .Release.Namespace }}
  annotations:
    {{- toYaml $hook | nindent 4 }}
    helm.sh/hook-weight: "1"
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
    pinfold.dev/tolerate-missing: "true"
spec:
  serviceAccountName: pinfold
  {{- include "pinfold.hookPod" . | nindent 2 }}
  containers:
    - name: wait
      command: [python3, -m, agent.migration.plugin_bridge]
      args: [{{ quote .Release.Namespace }}, {{ (include "pinfold.nodes" . | fromJson).unready | len | quote }}]
      {{- include "pinfold.image" . | nindent 6 }}
      {{- include "pinfold.restricted" . | nindent 6 }}
      {{- include "pinfold.leastResources" (list . .Values.resources "") | nindent 6 }}
{{- end }}
