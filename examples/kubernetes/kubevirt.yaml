# KubeVirt schedules virtual machines with dedicated CPUs only on nodes labeled kubevirt.io/cpumanager=true, or
# cpumanager=true before KubeVirt 1.8. Every one to two minutes, virt-handler resets both labels to false if the kubelet's
# CPU Manager is off. This policy keeps them true on nodes that run pinfold. Apply it before you migrate a node, because a
# restarted kubelet rejects running pods whose node selector no longer matches. It requires Kubernetes 1.36 or later.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: pinfold-kubevirt}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [nodes]}
  matchConditions:
    - {name: runs-pinfold, expression: 'object.metadata.?labels["pinfold/enabled"].orValue("") == "true"'}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          [JSONPatch{op: "add", path: "/metadata/labels/" + jsonpatch.escapeKey("kubevirt.io/cpumanager"), value: "true"},
          JSONPatch{op: "add", path: "/metadata/labels/cpumanager", value: "true"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: pinfold-kubevirt}
spec: {policyName: pinfold-kubevirt}
