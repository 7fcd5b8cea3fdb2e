{{- /* Annotates the containers that will be pinned, so that the runtime's validator holds them while the agent is away. */}}
{{- if (.Values.requiredPlugin).enabled }}
{{- $version := include "pinfold.mutatingPolicyVersion" . }}
{{- if not $version }}
  {{- fail "requiredPlugin.enabled needs MutatingAdmissionPolicy, which this cluster does not serve: set it to false, and annotate the pods yourself (see `pinfold docs helm`). With `helm template`, pass --api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy" }}
{{- end }}
{{- /*
A new pod has no node yet, so what any pool pins counts. The annotation has no effect where the validator is off. The validator reads
only a container's most specific annotation, so this one hides a list for the whole pod that a webhook adds later.
*/}}
{{- $pins := dict "cpus" false "memory" false "pods" false }}
{{- range $pool := include "pinfold.pools" . | fromJsonArray }}
  {{- if not (kindIs "map" $pool.config.enforcement.nri) }}
    {{- fail (printf "requiredPlugin.enabled needs %sconfig.enforcement.nri: without it, annotated containers would never start" (empty $pool.name | ternary "" (printf "pools.%s." $pool.name))) }}
  {{- end }}
  {{- if eq (toString $pool.config.cpuManagerPolicy) "static" }}{{ $_ := set $pins "cpus" true }}{{ end }}
  {{- if eq (toString $pool.config.memoryManagerPolicy) "Static" }}{{ $_ := set $pins "memory" true }}{{ end }}
  {{- if eq (toString $pool.config.topologyManagerScope) "pod" }}{{ $_ := set $pins "pods" true }}{{ end }}
{{- end }}
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicy
metadata: {name: pinfold-required-plugin}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded # a webhook may add a container, or change the resources
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - name: is-not-a-system-pod
      expression: >-
        !(request.namespace in ['kube-system', {{ toJson .Release.Namespace }}])
          && !(object.spec.?priorityClassName.orValue('') in ['system-node-critical', 'system-cluster-critical'])
          && !('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))
    - name: has-no-choice-of-its-own
      expression: >-
        object.metadata.?annotations[?'pinfold.dev/tolerate-missing'].orValue('') != 'true'
          && !['required-plugins.noderesource.dev', 'required-plugins.noderesource.dev/pod']
            .exists(key, key in object.metadata.?annotations.orValue({}))
  variables:
    - name: containers
      expression: dyn(object.spec.?initContainers.orValue([]) + object.spec.containers)
    - name: podRequests
      expression: dyn(object.spec.?resources.?requests.orValue({}))
    - name: podLimits
      expression: dyn(object.spec.?resources.?limits.orValue({}))
    - name: isPodLevel
      expression: "['cpu', 'memory'].exists(name, name in variables.podLimits || name in variables.podRequests)"
    - name: guaranteed # the containers whose requests equal their limits
      expression: >-
        variables.containers.filter(c, ['cpu', 'memory'].all(name, name in c.?resources.?limits.orValue({})
          && c.resources.?requests[?name].orValue(c.resources.limits[name]) == c.resources.limits[name]))
    - name: eligible
      expression: >-
        variables.guaranteed.filter(c, {{ $pins.memory }}
          || ({{ $pins.cpus }} && string(c.resources.limits['cpu']).matches('^[1-9][0-9]*$'))).map(c, string(c.name))
    - name: isPodEligible # without a pod-level CPU amount, the containers' total may be a whole number
      expression: >-
        {{ $pins.pods }} && variables.isPodLevel && ({{ $pins.memory }} || ({{ $pins.cpus }}
          && string(variables.podLimits[?'cpu'].or(variables.podRequests[?'cpu']).orValue('1')).matches('^[1-9][0-9]*$')))
    # status.qosClass is not set yet. If all containers have a limit, Kubernetes 1.37 also adds a missing pod-level limit only
    # later: the pod's request, unless the containers' total is larger. A needless wait does less harm than an unpinned start.
    - name: mayBeGuaranteed
      expression: >-
        !variables.isPodLevel ? size(variables.guaranteed) == size(variables.containers) : ['cpu', 'memory'].all(name,
          name in variables.podLimits
            ? variables.podRequests[?name].orValue(variables.podLimits[name]) == variables.podLimits[name]
            : variables.containers.all(c, name in c.?resources.?limits.orValue({}) && !(name in variables.podRequests
              && quantity(string(c.resources.limits[name])).isGreaterThan(quantity(string(variables.podRequests[name]))))))
    - name: pinned
      expression: >-
        !variables.mayBeGuaranteed ? [] : variables.containers.map(c, string(c.name))
          .filter(name, variables.isPodEligible || name in variables.eligible)
    - name: keys # the name part of a key has at most 63 characters
      expression: >-
        variables.pinned.map(name, 'required-plugins.noderesource.dev/' + (size(name) > 53 ? 'pod' : 'container.' + name))
          .filter(key, !(key in object.metadata.?annotations.orValue({})))
  mutations:
    - patchType: JSONPatch # one patch, because the API server drops an empty map between two
      jsonPatch:
        expression: >-
          (has(object.metadata.annotations) ? [] : [JSONPatch{op: 'add', path: '/metadata/annotations', value: {}}])
            + variables.keys.map(key, JSONPatch{op: 'add', path: '/metadata/annotations/' + jsonpatch.escapeKey(key), value: '["pinfold"]'})
---
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: pinfold-required-plugin}
spec:
  policyName: pinfold-required-plugin
{{- end }}
