# Generated from charts/pinfold by `make generate`.
# RBAC cannot limit a rule to one node: this account can read all pods, and the policy pinfold-own-node limits its writes.
apiVersion: v1
kind: ServiceAccount
metadata: {name: pinfold, namespace: "kube-system"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]} # the startup taint; the owner of the topology object; the kubelet's version
  - {apiGroups: [""], resources: [nodes], verbs: [patch]} # reports.kubernetes: removes the startup taint
  - {apiGroups: [""], resources: [nodes/pods, nodes/configz], verbs: [get]} # sources.kubelet
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]} # sources.apiserver
  - {apiGroups: [resource.k8s.io], resources: [resourceclaims], verbs: [get]} # the devices that pods claim,
  - {apiGroups: [resource.k8s.io], resources: [resourceslices], verbs: [list, watch]} # and their NUMA nodes
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]} # reports.kubernetes: annotations
  - {apiGroups: [""], resources: [events], verbs: [create]} # reports.kubernetes.events
  - {apiGroups: [topology.node.k8s.io], resources: [noderesourcetopologies], verbs: [create, patch, get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: "kube-system"}
