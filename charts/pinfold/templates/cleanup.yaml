{{- if .Values.cleanup.enabled }}
{{- $phase := include "pinfold.cleanupPhase" . }}
{{- $hook := dict "helm.sh/hook" $phase "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded,hook-failed" -}}
# Unpins all containers after pinfold was deleted, and removes its state and reports. A pod is ready once its
# node is done. It changes nothing while a DaemonSet of agents exists.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pinfold-cleanup
  namespace: {{ quote .Release.Namespace }}
  annotations: {{ toJson $hook }}
---
# The pods are scheduled before the pending pods of a full node, but preempt nothing.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: pinfold-cleanup
  annotations: {{ toJson $hook }}
value: 1000000000
preemptionPolicy: Never
---
{{ include "pinfold.ownNodePolicy" (dict "account" "pinfold-cleanup" "namespace" .Release.Namespace "annotations" (merge (dict "helm.sh/hook-weight" "-1") $hook)) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pinfold-cleanup
  annotations: {{ toJson $hook }}
rules:
  - {apiGroups: [apps], resources: [daemonsets], verbs: [list]}
  - {apiGroups: [""], resources: [nodes/configz], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]}
  - {apiGroups: [topology.node.k8s.io], resources: [noderesourcetopologies], verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: pinfold-cleanup
  annotations: {{ toJson $hook }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-cleanup}
subjects:
  - {kind: ServiceAccount, name: pinfold-cleanup, namespace: {{ quote .Release.Namespace }}}
{{- range $pool := include "pinfold.pools" . | fromJsonArray }}
{{- /* Only the settings that locate the cgroups, so that a release with an invalid policy can still be removed. */}}
{{- $config := pick $pool.config "cpuCFSQuota" "sources" }}
{{- with ($pool.config.devicePlugin).directory }}{{ $_ := set $config "devicePlugin" (dict "directory" .) }}{{ end }}
{{- $_ := set $config "enforcement" (pick $pool.config.enforcement "backend" "kubeletCgroupRoot" "runtimeEndpoint" "sandboxedHandlers") }}
{{- with ($pool.config.node).kubeletRoot }}{{ $_ := set $config "node" (dict "kubeletRoot" .) }}{{ end }}
{{- with ($pool.config.state).directory }}{{ $_ := set $config "state" (dict "directory" .) }}{{ end }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold-cleanup{{ $pool.suffix }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {app.kubernetes.io/name: pinfold-cleanup}
  annotations: {{ toJson (merge (dict "helm.sh/hook-weight" "1") $hook) }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold-cleanup, pinfold.dev/pool: {{ quote $pool.name }}}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pinfold-cleanup, pinfold.dev/pool: {{ quote $pool.name }}}
      annotations:
        pinfold.dev/tolerate-missing: "true"
        pinfold.dev/config: |
          {{- toYaml $config | nindent 10 }}
    spec:
      serviceAccountName: pinfold-cleanup
      priorityClassName: pinfold-cleanup
      terminationGracePeriodSeconds: 1
      {{- include "pinfold.nodePod" (list $ $pool (ternary dict $.Values.nodeSelector $.Values.cleanup.allNodes)) | nindent 6 }}
      initContainers:
        - name: release
          args: [cleanup, node{{ if eq $phase "pre-delete" }}, --timeout, {{ quote $.Values.cleanup.timeoutSeconds }}{{ end }}]
          {{- include "pinfold.nodeContainer" $ | nindent 10 }}
          securityContext: {{- toYaml $.Values.securityContext | nindent 12 }}
          {{- include "pinfold.leastResources" (list $ $pool.resources "pinfold-cleanup") | nindent 10 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: revision, mountPath: /etc/pinfold}
            {{- include "pinfold.hostMounts" (list $pool true) | nindent 12 }}
            {{- include "pinfold.hostMount" (list "device-plugins" $pool.pluginDirectory false) | nindent 12 }}
      containers:
        - name: done
          command: [sleep, infinity]
          {{- include "pinfold.image" $ | nindent 10 }}
          {{- include "pinfold.restricted" $ | nindent 10 }}
          {{- include "pinfold.leastResources" (list $ $pool.resources "pinfold-cleanup") | nindent 10 }}
      volumes:
        {{- include "pinfold.revisionVolume" $ | nindent 8 }}
        {{- /* With a wrong preset, the runtime's directory is missing. The pod must start nevertheless. */}}
        {{- include "pinfold.hostVolumes" (list $pool "DirectoryOrCreate") | nindent 8 }}
        - {name: device-plugins, hostPath: {path: {{ quote $pool.pluginDirectory }}, type: DirectoryOrCreate}}
{{- end }}
{{- end }}
