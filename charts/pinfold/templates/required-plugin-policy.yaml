{{- /* Annotates the containers that will be pinned, so that the runtime's validator holds them while the agent is away. */}}
{{- if (.Values.requiredPlugin).enabled }}
{{- $version := include "pinfold.mutatingPolicyVersion" . }}
{{- if not $version }}
  {{- fail "requiredPlugin.enabled needs MutatingAdmissionPolicy, which this cluster does not serve: set it to false, and annotate the pods yourself (see `pinfold docs helm`). With `helm template`, pass --api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy" }}
{{- end }}
{{- /* A new pod has no node yet, so what any pool pins counts. */}}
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
    - name: isPodLevel
      expression: >-
        ['cpu', 'memory'].exists(name,
          name in object.spec.?resources.?limits.orValue({}) || name in object.spec.?resources.?requests.orValue({}))
    - name: guaranteed # the containers, and the pod's spec, whose requests equal their limits
      expression: >-
        (variables.containers + [dyn(object.spec)]).filter(each, ['cpu', 'memory'].all(name,
          name in each.?resources.?limits.orValue({})
            && each.resources.?requests[?name].orValue(each.resources.limits[name]) == each.resources.limits[name]))
    - name: eligible
      expression: >-
        variables.guaranteed.filter(each, {{ $pins.memory }}
          || ({{ $pins.cpus }} && string(each.resources.limits['cpu']).matches('^[1-9][0-9]*$'))).map(each, string(each.?name.orValue('')))
    - name: isGuaranteed # status.qosClass is not set yet
      expression: >-
        variables.isPodLevel ? variables.guaranteed.exists(each, !has(each.name)) : size(variables.guaranteed) == size(variables.containers)
    - name: pinned
      expression: >-
        !variables.isGuaranteed ? [] : variables.containers.map(c, string(c.name))
          .filter(name, name in variables.eligible || ({{ $pins.pods }} && '' in variables.eligible))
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
