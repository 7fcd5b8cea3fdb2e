# The permissions to watch pods on the API server (`sources.apiserver`); rbac.yaml includes them. RBAC cannot limit this to
# one node, so the account can read every pod in the cluster. `sources.kubelet` and `sources.pods` do not need them.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-apiserver}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-apiserver}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-apiserver}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: kube-system}
