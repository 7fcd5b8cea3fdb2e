# RBAC cannot limit a rule to one node: this account can read all pods, and the policy pinfold-own-node limits its writes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: pinfold, namespace: {{ quote .Release.Namespace }}}
---
{{ include "pinfold.list" (include "pinfold.agentRole" .) }}

{{- define "pinfold.agentRole" -}}
{{- $used := include "pinfold.features" . | fromJson -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]} # the startup taint; the owner of the topology object; the kubelet's version
  {{- if $used.reports }}
  - {apiGroups: [""], resources: [nodes], verbs: [patch]} # reports.kubernetes: removes the startup taint
  {{- end }}
  {{- /* Before Kubernetes 1.33, `sources.kubelet` needs `nodes/proxy`, which also allows running commands in every pod. */}}
  {{- if $used.kubelet }}
  - {apiGroups: [""], resources: [nodes/pods, nodes/configz], verbs: [get]} # sources.kubelet
  {{- end }}
  {{- if or $used.apiserver .Values.migration.enabled }}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]} # sources.apiserver
  {{- end }}
  {{- if or $used.apiserver $used.reports }}
  - {apiGroups: [resource.k8s.io], resources: [resourceclaims], verbs: [get]} # the devices that pods claim,
  - {apiGroups: [resource.k8s.io], resources: [resourceslices], verbs: [list, watch]} # and their NUMA nodes
  {{- end }}
  {{- if $used.annotations }}
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]} # reports.kubernetes: annotations
  {{- end }}
  {{- if $used.events }}
  - {apiGroups: [""], resources: [events], verbs: [create]} # reports.kubernetes.events
  {{- end }}
  {{- if $used.topology }}
  - {apiGroups: [topology.node.k8s.io], resources: [noderesourcetopologies], verbs: [create, patch, get, delete]}
  {{- end }}
  {{- if $used.tokens }}
  - {apiGroups: [""], resources: [nodes/status], verbs: [patch]} # devicePlugin: without the plugin's pod, a stopping agent withdraws its tokens,
  - {apiGroups: [""], resources: [pods], verbs: [list]} # and waits for the pods that are already bound
  - apiGroups: [admissionregistration.k8s.io] # devicePlugin: `pinfold doctor` checks the admission policy,
    resources: [mutatingadmissionpolicies, mutatingadmissionpolicybindings]
    resourceNames: [pinfold-exclusive-cpus]
    verbs: [get]
  - {apiGroups: [""], resources: [namespaces], verbs: [list]} # and the label that enables it
  {{- end }}
  {{- if $used.eviction }}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]} # enforcement.eviction,
  - {apiGroups: [""], resources: [pods], verbs: [list]} # which first checks that the other replicas are ready,
  - {apiGroups: [apps], resources: [deployments, replicasets, statefulsets], verbs: [get]} # and that none is missing
  - {apiGroups: [""], resources: [replicationcontrollers], verbs: [get]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: {{ quote .Release.Namespace }}}
{{- end }}
