# What daemonset.yaml needs. RBAC cannot limit a rule to one node: this account can read all pods of the cluster, and
# own-node-policy.yaml limits its writes. Kubelets older than 1.33 require nodes/proxy instead of the first rule, which also lets
# the account run commands in every pod. Other options need rbac-reports.yaml or rbac-eviction.yaml.
apiVersion: v1
kind: ServiceAccount
metadata: {name: pinfold, namespace: kube-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold}
rules:
  - {apiGroups: [""], resources: [nodes/pods, nodes/configz], verbs: [get]} # sources.kubelet: its pods and settings
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]} # sources.apiserver
  - {apiGroups: [""], resources: [pods], verbs: [patch]} # reports.kubernetes.unplacedAnnotations
  - {apiGroups: [""], resources: [events], verbs: [create]} # reports.kubernetes.events
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: kube-system}
