# What pinfold needs to watch pods at the API server (`sources.apiserver`); rbac.yaml includes it. RBAC cannot limit this to one node:
# the account may read every pod of the cluster. `sources.kubelet` and `sources.pods` need none of this.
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
