{{- /* Adds the request for the device plugin's resource to pods with devices; see `pinfold docs device-plugin`. */}}
{{- $version := include "pinfold.mutatingPolicyVersion" . }}
{{- if and .Values.devicePlugin.enabled $version }}
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicy
metadata: {name: pinfold-exclusive-cpus}
spec:
  failurePolicy: Ignore
  reinvocationPolicy: IfNeeded # a webhook may add a device or a container, or change the CPUs
  matchConstraints:
    resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  matchConditions:
    - name: is-not-a-mirror-pod
      expression: "!('kubernetes.io/config.mirror' in object.metadata.?annotations.orValue({}))"
    - name: has-no-request-of-its-own
      expression: >-
        'pinfold.dev/exclusive-cpus-added' in object.metadata.?annotations.orValue({})
          || !(object.spec.containers + object.spec.?initContainers.orValue([]))
            .exists(c, 'pinfold.dev/exclusive-cpus' in c.?resources.?limits.orValue({}))
  variables:
    - name: equipped
      expression: >-
        (object.spec.?initContainers.orValue([]) + object.spec.containers).filter(c, c.?resources.?limits.orValue({}).exists(name,
          name.contains('/') && !name.contains('kubernetes.io/') && name != 'pinfold.dev/exclusive-cpus'
            {{- with .Values.devicePlugin.ignoredResources }}
            && !(name in {{ toJson . }})
            {{- end }}
            && string(c.resources.limits[name]) != '0')).map(c, string(c.name))
    - name: lasting
      expression: object.spec.?initContainers.orValue([]).filter(c, c.?restartPolicy.orValue('') == 'Always') + object.spec.containers
    - name: withDevices
      expression: variables.lasting.filter(c, c.name in variables.equipped)
    - name: isPodLevel
      expression: >-
        ['cpu', 'memory'].exists(name,
          name in object.spec.?resources.?limits.orValue({}) || name in object.spec.?resources.?requests.orValue({}))
    - name: isGuaranteed # status.qosClass is not set yet
      expression: >-
        (variables.isPodLevel ? [dyn(object.spec)] : dyn(object.spec.containers + object.spec.?initContainers.orValue([])))
          .all(each, ['cpu', 'memory'].all(name, name in each.?resources.?limits.orValue({})
            && each.resources.?requests[?name].orValue(each.resources.limits[name]) == each.resources.limits[name]))
    # spec.resources cannot request the resource, so the first container with a device requests the pod's CPUs.
    - name: requests
      expression: >-
        !variables.isGuaranteed || size(variables.withDevices) == 0 ? [] : (variables.isPodLevel
          ? [{'name': string(variables.withDevices[0].name), 'cpus': string(object.spec.resources.limits['cpu'])}]
          : variables.lasting.map(c, {'name': string(c.name), 'cpus': string(c.resources.limits['cpu'])})
        ).filter(each, each.cpus.matches('^[1-9][0-9]*$'))
    # An ordinary init container decides the NUMA node of the devices that later containers reuse, so it needs the request too.
    # Without a device it gets none, because the running pod could then fail when the kubelet restarts. It gets no more than the
    # app containers reuse, because the kubelet does not report the rest.
    - name: reused
      expression: >-
        ([0] + variables.requests.filter(each, object.spec.containers.exists(c, c.name == each.name)).map(each, int(each.cpus))).sum()
    - name: initRequests
      expression: >-
        variables.reused == 0 ? [] : object.spec.?initContainers.orValue([])
          .filter(c, c.?restartPolicy.orValue('') != 'Always' && c.name in variables.equipped)
          .map(c, {'name': string(c.name), 'cpus': variables.isPodLevel ? string(variables.reused) : string(c.resources.limits['cpu'])})
          .filter(each, each.cpus.matches('^[1-9][0-9]*$'))
          .map(each, {'name': string(each.name), 'cpus': string([int(each.cpus), int(variables.reused)].min())})
    {{- range $list := list "initContainers" "containers" }}
    - name: {{ $list }}Names
      expression: object.spec.?{{ $list }}.orValue([]).map(c, string(c.name))
    {{- end }}
  mutations:
    # An ApplyConfiguration would reorder the containers, and fails for a pod with a duplicate variable or port.
    # The patch first removes the tokens that an earlier invocation has added.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          (has(object.metadata.annotations) ? [] : [JSONPatch{op: 'add', path: '/metadata/annotations', value: {}}])
          {{- range $list := list "initContainers" "containers" }}
          {{- range $kind := list "limits" "requests" }}
          {{- $path := printf "'/spec/%s/' + string(variables.%sNames.indexOf(string(c.name))) + '/resources/%s/pinfold.dev~1exclusive-cpus'" $list $list $kind }}
            + object.spec.?{{ $list }}.orValue([]).filter(c, 'pinfold.dev/exclusive-cpus' in c.?resources.?{{ $kind }}.orValue({}))
              .map(c, JSONPatch{op: 'remove', path: {{ $path }}})
            + (variables.requests + variables.initRequests).filter(c, c.name in variables.{{ $list }}Names)
              .map(c, JSONPatch{op: 'add', path: {{ $path }}, value: c.cpus})
          {{- end }}
          {{- end }}
            + (size(variables.requests) == 0 ? [] : [JSONPatch{op: 'add', value: 'true',
              path: '/metadata/annotations/' + jsonpatch.escapeKey('pinfold.dev/exclusive-cpus-added')}])
---
apiVersion: {{ $version }}
kind: MutatingAdmissionPolicyBinding
metadata: {name: pinfold-exclusive-cpus}
spec:
  policyName: pinfold-exclusive-cpus
  # A pod with the request can run only on a node that advertises the resource, so namespaces opt in.
  matchResources: {namespaceSelector: {matchLabels: {pinfold/align-devices: "true"}}}
{{- end }}
