# The NodeResourceTopologyMatch scheduler plugin (1.35 and earlier) divides by the number of resources that a container
# requests, so a Guaranteed pod with pod-level resources and a container without requests crashes the scheduler. This policy
# adds a request of 0 CPUs to such containers, which has no other effect. It requires Kubernetes 1.36 or later. On earlier
# versions, add `requests: {cpu: "0"}` to those containers yourself.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: pinfold-pod-level-requests}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - {name: has-pod-level-resources, expression: has(object.spec.resources)}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?initContainers.orValue([]).filter(c, !c.?resources.?requests.hasValue())
            .map(c, object.spec.initContainers.map(other, string(other.name)).indexOf(string(c.name)))
            .map(index, JSONPatch{op: "add", path: "/spec/initContainers/" + string(index) + "/resources/requests", value: {"cpu": "0"}})
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          object.spec.?containers.orValue([]).filter(c, !c.?resources.?requests.hasValue())
            .map(c, object.spec.containers.map(other, string(other.name)).indexOf(string(c.name)))
            .map(index, JSONPatch{op: "add", path: "/spec/containers/" + string(index) + "/resources/requests", value: {"cpu": "0"}})
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: pinfold-pod-level-requests}
spec: {policyName: pinfold-pod-level-requests}
