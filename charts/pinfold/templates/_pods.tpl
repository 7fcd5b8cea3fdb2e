{{/* The image of a container, given the root context. */}}
{{- define "pinfold.image" -}}
image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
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
{{- $root := index . 0 }}
{{- $pool := index . 1 -}}
hostNetwork: true # to reach the kubelet on loopback, receive hotplug events, and start before the network plugin
hostPID: true # to see the tasks in cgroups, the kubelet's flags, and other programs that pin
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
{{- with $root.Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The image and environment of a container on a node, given the root context. */}}
{{- define "pinfold.nodeContainer" -}}
{{ include "pinfold.image" . }}
env:
  - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  - {name: PINFOLD_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: PINFOLD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
{{- end }}

{{/* The node's directories, given a pool. Sockets are mounted by their directory, because a restart replaces them. */}}
{{- define "pinfold.hostVolumes" -}}
- {name: state, hostPath: {path: {{ .paths.state }}, type: DirectoryOrCreate}}
- {name: run, hostPath: {path: /run/pinfold, type: DirectoryOrCreate}}
- {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
- {name: systemd, hostPath: {path: /run/systemd, type: DirectoryOrCreate}} # empty without systemd
- {name: containerd, hostPath: {path: {{ dir .paths.runtimeSocket }}, type: Directory}}
- {name: kubelet, hostPath: {path: {{ .paths.kubeletRoot }}}}
{{- if .mountsHost }}
- {name: host-irq, hostPath: {path: /proc/irq, type: Directory}}
- {name: host-workqueue, hostPath: {path: /sys/devices/virtual/workqueue, type: Directory}}
- {name: host-run, hostPath: {path: /run, type: Directory}} # irqbalance replaces its directory when it restarts
{{- end }}
{{- end }}

{{/* The mounts of the node's directories, given a pool and whether the kubelet's directory is read-only. */}}
{{- define "pinfold.hostMounts" -}}
{{- $pool := first . -}}
- {name: state, mountPath: {{ ($pool.config.state).directory | default "/var/lib/pinfold" }}}
- {name: run, mountPath: /run/pinfold}
- {name: cgroup, mountPath: /sys/fs/cgroup}
- {name: systemd, mountPath: /run/systemd, readOnly: true}
- {name: containerd, mountPath: {{ dir $pool.paths.runtimeSocket }}}
- {name: kubelet, mountPath: {{ $pool.paths.kubeletRoot }}, readOnly: {{ last . }}}
{{- if $pool.mountsHost }}
- {name: host-irq, mountPath: /run/pinfold-host/proc/irq}
- {name: host-workqueue, mountPath: /run/pinfold-host/sys/devices/virtual/workqueue}
- {name: host-run, mountPath: /run/pinfold-host/run, readOnly: true}
{{- end }}
{{- end }}

{{/* A volume with the pod's annotation pinfold.dev/config as config.yaml. */}}
{{- define "pinfold.revisionVolume" -}}
- name: revision
  downwardAPI:
    items: [{path: config.yaml, fieldRef: {fieldPath: "metadata.annotations['pinfold.dev/config']"}}]
{{- end }}
