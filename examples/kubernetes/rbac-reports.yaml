# What pinfold needs to put reports into Kubernetes (`reports.kubernetes`): its node's Node object (to own the topology object), the pods
# of its node, and the NodeResourceTopology object. A patch that makes an object (server-side apply) needs `create` too.
# `get` tells whether another exporter of the object has gone. `delete` serves machines with gaps in their NUMA ids, which must not have one.
# Apply it together with rbac.yaml and own-node-policy.yaml, which limits the writes to the agent's own node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: pinfold-reports}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]}
  - {apiGroups: [""], resources: [events], verbs: [create]} # reports.kubernetes.events
  - {apiGroups: [topology.node.k8s.io], resources: [noderesourcetopologies], verbs: [create, patch, get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: pinfold-reports}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-reports}
subjects:
  - {kind: ServiceAccount, name: pinfold, namespace: kube-system}
