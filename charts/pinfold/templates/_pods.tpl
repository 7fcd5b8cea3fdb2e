{{/* The image of a container, given the root context. */}}
{{- define "pinfold.image" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{/* The security context of a container that needs nothing from its node. */}}
{{- define "pinfold.restricted" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The pod spec that the agent and the cleanup share, given the root context, a pool and a node selector. */}}
{{- define "pinfold.nodePod" -}}
hostNetwork: true # to reach the kubelet without leaving the node, receive hotplug events, and start before the network plugin
hostPID: true # to see the tasks in cgroups, the kubelet's flags, and other programs that pin
{{- include "pinfold.onPoolNodes" . }}
{{- end }}

{{/* The part of a pod spec that runs it on a pool's nodes, given the root context, the pool and a node selector. */}}
{{- define "pinfold.onPoolNodes" -}}
{{- $root := index . 0 }}
{{- $pool := index . 1 }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
nodeSelector: {{- merge (dict) (index . 2 | default dict) (dict "kubernetes.io/os" "linux") | toYaml | nindent 2 }}
{{- with $pool.nodes }}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        - matchExpressions: [{{ toJson . }}]
{{- end }}
{{- with include "pinfold.withStartupToleration" $root.Values.tolerations | fromJsonArray }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The image and environment of a container on a node, given the root context. */}}
{{- define "pinfold.nodeContainer" -}}
{{ include "pinfold.image" . }}
env:
  - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: NODE_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
  - {name: PINFOLD_POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
  - {name: PINFOLD_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: PINFOLD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
{{- end }}

{{/*
A mount of a host path, given the volume's name, the path in the container, and whether it is read-only. With HostToContainer, the
pod never keeps another pod's volume mounted. On a host without systemd, that needs `mount --make-rshared /` at boot.
*/}}
{{- define "pinfold.hostMount" -}}
- {name: {{ index . 0 }}, mountPath: {{ index . 1 | quote }}, mountPropagation: HostToContainer{{ if index . 2 }}, readOnly: true{{ end }}}
{{- end }}

{{/*
The node's directories, given a pool and the hostPath type of the runtime's directory. Sockets are mounted by their directory,
because a restart replaces them.
*/}}
{{- define "pinfold.hostVolumes" -}}
{{- $pool := first . -}}
- {name: state, hostPath: {path: {{ quote $pool.paths.state }}, type: DirectoryOrCreate}}
- {name: run, hostPath: {path: /run/pinfold, type: DirectoryOrCreate}}
- {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
- {name: systemd, hostPath: {path: /run/systemd, type: DirectoryOrCreate}} # empty without systemd
- {name: systemd-transient, hostPath: {path: /run/systemd/transient, type: DirectoryOrCreate}} # drop-ins of containers
- {name: containerd, hostPath: {path: {{ dir $pool.paths.runtimeSocket | quote }}, type: {{ last . }}}}
{{- range $number, $entry := $pool.kubeletPaths }}
- {name: kubelet-{{ $number }}, hostPath: {path: {{ quote $entry.path }}{{ with $entry.type }}, type: {{ . }}{{ end }}}}
{{- end }}
{{- if $pool.mountsHost }}
- {name: host-irq, hostPath: {path: /proc/irq, type: Directory}}
- {name: host-workqueue, hostPath: {path: /sys/devices/virtual/workqueue, type: Directory}}
- {name: host-run, hostPath: {path: /run, type: Directory}} # irqbalance replaces its directory when it restarts
{{- end }}
{{- end }}

{{/*
The mounts of the node's directories, given a pool and whether to include the parts of the kubelet's directory. A mount that
follows the node's unmounts cannot be recursively read-only, so only those without mounts below them are read-only.
*/}}
{{- define "pinfold.hostMounts" -}}
{{- $pool := first . -}}
{{ include "pinfold.hostMount" (list "state" (($pool.config.state).directory | default "/var/lib/pinfold") false) }}
{{ include "pinfold.hostMount" (list "run" "/run/pinfold" false) }}
{{ include "pinfold.hostMount" (list "cgroup" "/sys/fs/cgroup" false) }}
{{ include "pinfold.hostMount" (list "systemd" "/run/systemd" true) }}
{{ include "pinfold.hostMount" (list "systemd-transient" "/run/systemd/transient" false) }}
{{ include "pinfold.hostMount" (list "containerd" (dir $pool.paths.runtimeSocket) false) }}
{{- range $number, $entry := ternary $pool.kubeletPaths list (last .) }}
{{ include "pinfold.hostMount" (list (printf "kubelet-%d" $number) $entry.path true) }}
{{- end }}
{{- if $pool.mountsHost }}
{{ include "pinfold.hostMount" (list "host-irq" "/run/pinfold-host/proc/irq" false) }}
{{ include "pinfold.hostMount" (list "host-workqueue" "/run/pinfold-host/sys/devices/virtual/workqueue" false) }}
{{ include "pinfold.hostMount" (list "host-run" "/run/pinfold-host/run" false) }}
{{- end }}
{{- end }}

{{/*
The resources of a container that must fit on a full node, given the root context, the agent's resources, and the pod's priority
class. It requests nothing, and raises its own CPU weight instead. If the namespace forbids that, it gets the agent's resources.
*/}}
{{- define "pinfold.leastResources" -}}
{{- $none := `{requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}` }}
{{- $pod := dict "containers" (list (printf "resources: %s" $none | fromYaml)) "priorityClassName" (last .) }}
{{- $isRejected := include "pinfold.podFaults" (list $pod (include "pinfold.policies" (first .) | fromJson)) -}}
resources: {{ if $isRejected }}{{ index . 1 | toJson }}{{ else }}{{ $none }}{{ end }}
{{- end }}

{{/* The spec of a pod that Helm waits for, given the root context. It runs on any node that is up, preferably beside an agent. */}}
{{- define "pinfold.hookPod" -}}
restartPolicy: Never
hostNetwork: true # like the agent, it does not need the network plugin
nodeSelector: {kubernetes.io/os: linux}
tolerations: {{ include "pinfold.hookTolerations" . }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
affinity: # only the agents' nodes may have the image
  podAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [pinfold, pinfold-cleanup]}]
  {{- with .Values.nodeSelector }}
  nodeAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        preference:
          matchExpressions:
            {{- range $key, $value := . }}
            - {key: {{ quote $key }}, operator: In, values: [{{ quote $value }}]}
            {{- end }}
  {{- end }}
{{- end }}

{{/*
The agent's tolerations without those for a node that is down, and cleanup.tolerations, as a JSON list. Such a node has a NoExecute
taint, and a toleration cannot exclude a key. A toleration of all NoExecute taints is therefore replaced by the keys in use.
*/}}
{{- define "pinfold.hookTolerations" -}}
{{- $down := list "node.kubernetes.io/not-ready" "node.kubernetes.io/unreachable" }}
{{- $all := list }}
{{- range include "pinfold.withStartupToleration" .Values.tolerations | fromJsonArray }}
  {{- if .key }}
    {{- if not (has .key $down) }}{{ $all = append $all . }}{{ end }}
  {{- else }}
    {{- range $effect := empty .effect | ternary (list "NoSchedule" "PreferNoSchedule" "NoExecute") (list .effect) }}
      {{- if ne $effect "NoExecute" }}
        {{- $all = append $all (dict "operator" "Exists" "effect" $effect) }}
      {{- else }}
        {{- range $key, $_ := (include "pinfold.nodes" $ | fromJson).noExecute }}
          {{- if not (has $key $down) }}{{ $all = append $all (dict "key" $key "operator" "Exists" "effect" $effect) }}{{ end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- /* These match no taint. Without them, the API server adds tolerations for both keys. */}}
{{- range $down }}{{ $all = append $all (dict "key" . "operator" "Equal" "value" "never" "effect" "NoExecute") }}{{ end }}
{{- concat $all (.Values.cleanup.tolerations | default list) | toJson }}
{{- end }}

{{/* A volume with the pod's annotation pinfold.dev/config as config.yaml. */}}
{{- define "pinfold.revisionVolume" -}}
- name: revision
  downwardAPI:
    items: [{path: config.yaml, fieldRef: {fieldPath: "metadata.annotations['pinfold.dev/config']"}}]
{{- end }}

{{/* The numeric groups of the agent's sockets as a JSON list, given a pool's configuration. */}}
{{- define "pinfold.socketGroups" -}}
{{- $groups := list (.podResources).group (.nodeService).group (.queues).socketGroup ((.queues).grpc).socketGroup }}
{{- range (.podResources).clients }}{{ $groups = append $groups (. | default dict).group }}{{ end }}
{{- $numbers := list }}
{{- range $groups }}
  {{- $text := toJson . | trimAll "\"" }}
  {{- if regexMatch "^[0-9]+$" $text }}{{ $numbers = append $numbers (atoi $text) }}{{ end }}
{{- end }}
{{- uniq $numbers | toJson }}
{{- end }}
