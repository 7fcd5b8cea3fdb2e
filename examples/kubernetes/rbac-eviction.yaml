# The permission, in addition to rbac.yaml, to evict pods that cannot be placed (`enforcement.eviction`, off by default).
# Evictions respect PodDisruptionBudgets. RBAC cannot limit this to one node, so the account can evict any pod in the cluster.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-eviction}
rules:
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-eviction}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-eviction}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: kube-system}
