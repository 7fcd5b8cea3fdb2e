# Generated from charts/pinfold by `make generate`.
# The pods are scheduled before the pending pods of a full node, but preempt nothing.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: pinfold-cleanup
value: 1000000000
preemptionPolicy: Never
---
# Unpins all containers after pinfold was deleted, and removes its state and reports. A pod is ready once its
# node is done. It changes nothing while a DaemonSet of agents exists.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: pinfold-cleanup
  namespace: "kube-system"
---
# Limits the writes of this account to the agent's own node: pinfold's annotations of its pods, Events from it, its
# NodeResourceTopology object, and the removal of its startup taint. A pod's token names its node (Kubernetes 1.30 or later);
# writes with any other token are denied.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pinfold-cleanup-own-node
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [pods, nodes]}
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [events]}
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes/status]}
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods/eviction]}
      - apiGroups: [topology.node.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE, DELETE]
        resources: [noderesourcetopologies]
  matchConditions:
    - {name: agent, expression: 'request.userInfo.username == "system:serviceaccount:kube-system:pinfold-cleanup"'}
  variables:
    - {name: node, expression: 'request.userInfo.extra[?"authentication.kubernetes.io/node-name"][0].orValue("-")'}
    - {name: resource, expression: 'request.resource.resource + (request.?subResource.orValue("") == "" ? "" : "/" + request.subResource)'}
    - name: target
      expression: >
        variables.resource == "pods" ? dyn(oldObject).spec.?nodeName.orValue("")
          : variables.resource == "events" ? dyn(object).?source.?host.orValue("") : request.name
    - {name: before, expression: 'oldObject.metadata.?annotations.orValue({})'}
    - {name: after, expression: 'object.metadata.?annotations.orValue({})'}
  validations:
    - message: the agent may change objects of its own node only
      expression: variables.resource == "pods/eviction" || variables.node == variables.target
    - message: the agent may send no Eviction without the label that pinfold-own-node-evictions selects
      expression: >
        variables.resource != "pods/eviction" || object.metadata.?labels[?"app.kubernetes.io/managed-by"].orValue("") == "pinfold"
    - message: the agent may change nothing of a pod but its own annotations
      expression: >
        variables.resource != "pods" || (dyn(object).spec == dyn(oldObject).spec
          && object.metadata.?labels == oldObject.metadata.?labels
          && object.metadata.?finalizers == oldObject.metadata.?finalizers
          && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
          && [variables.before, variables.after].all(each, each.all(key,
               key in ["pinfold.dev/not-pinned", "pinfold.dev/shortage", "pinfold.dev/status",
                       "kai.scheduler/numa-placement-observed", "kai.scheduler/numa-memory-groups-observed"]
                 || variables.before[?key] == variables.after[?key])))
    - message: the agent may change nothing of a Node but remove its startup taint
      expression: >
        variables.resource != "nodes" || ([dyn(oldObject), dyn(object)].all(each,
               each.metadata.all(key, key == "managedFields" || dyn(object).metadata[?key] == dyn(oldObject).metadata[?key])
                 && each.spec.all(key, key == "taints" || dyn(object).spec[?key] == dyn(oldObject).spec[?key]))
          && dyn(object).spec.?taints.orValue([])
               == dyn(oldObject).spec.?taints.orValue([]).filter(each, each.key != "startup-taint.cluster-autoscaler.kubernetes.io/pinfold"))
    - message: the agent may change nothing of a Node but set its allocatable pinfold.dev/exclusive-cpus to 0
      expression: >
        variables.resource != "nodes/status" || (variables.before == variables.after
          && object.metadata.?labels == oldObject.metadata.?labels
          && object.metadata.?finalizers == oldObject.metadata.?finalizers
          && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
          && dyn(object).status.allocatable[?"pinfold.dev/exclusive-cpus"].orValue("") == "0"
          && [dyn(oldObject).status, dyn(object).status].all(each,
               each.all(key, key == "allocatable" || dyn(object).status[?key] == dyn(oldObject).status[?key])
                 && each.allocatable.all(key, key == "pinfold.dev/exclusive-cpus"
                   || dyn(object).status.allocatable[?key] == dyn(oldObject).status.allocatable[?key])))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pinfold-cleanup-own-node
spec: {policyName: pinfold-cleanup-own-node, validationActions: [Deny]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: pinfold-cleanup
rules:
  - {apiGroups: [apps], resources: [daemonsets], verbs: [list]}
  - {apiGroups: [""], resources: [nodes/configz], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list, patch]}
  - {apiGroups: [topology.node.k8s.io], resources: [noderesourcetopologies], verbs: [get, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: pinfold-cleanup
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: pinfold-cleanup}
subjects:
  - {kind: ServiceAccount, name: pinfold-cleanup, namespace: "kube-system"}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: pinfold-cleanup
  namespace: "kube-system"
  labels: {app.kubernetes.io/name: pinfold-cleanup}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: pinfold-cleanup, pinfold.dev/pool: ""}
  template:
    metadata:
      labels: {app.kubernetes.io/name: pinfold-cleanup, pinfold.dev/pool: ""}
      annotations:
        pinfold.dev/tolerate-missing: "true"
        pinfold.dev/config: |
          enforcement:
            runtimeEndpoint: /run/containerd/containerd.sock
          sources:
            apiserver: {}
            kubelet:
              insecureSkipTLSVerify: true
              tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
              url: https://127.0.0.1:10250
            manifests: null
    spec:
      serviceAccountName: pinfold-cleanup
      priorityClassName: pinfold-cleanup
      terminationGracePeriodSeconds: 1
      hostNetwork: true # to reach the kubelet without leaving the node, receive hotplug events, and start before the network plugin
      hostPID: true # to see the tasks in cgroups, the kubelet's flags, and other programs that pin
      nodeSelector:
        kubernetes.io/os: linux
        pinfold/enabled: "true"
      tolerations:
        - operator: Exists
      initContainers:
        - name: release
          args: [cleanup, node]
          image: "localhost/pinfold:0.11.0"
          imagePullPolicy: IfNotPresent
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: NODE_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
            - {name: PINFOLD_POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            - {name: PINFOLD_POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PINFOLD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          securityContext:
            allowPrivilegeEscalation: false
            appArmorProfile:
              type: Unconfined
            capabilities:
              add:
              - DAC_OVERRIDE
              - SYS_NICE
              drop:
              - ALL
            privileged: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            seLinuxOptions:
              type: spc_t
            seccompProfile:
              type: RuntimeDefault
          resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: revision, mountPath: /etc/pinfold}
            - {name: state, mountPath: "/var/lib/pinfold", mountPropagation: HostToContainer}
            - {name: run, mountPath: "/run/pinfold", mountPropagation: HostToContainer}
            - {name: cgroup, mountPath: "/sys/fs/cgroup", mountPropagation: HostToContainer}
            - {name: systemd, mountPath: "/run/systemd", mountPropagation: HostToContainer, readOnly: true}
            - {name: systemd-transient, mountPath: "/run/systemd/transient", mountPropagation: HostToContainer}
            - {name: containerd, mountPath: "/run/containerd", mountPropagation: HostToContainer}
            - {name: kubelet-0, mountPath: "/var/lib/kubelet/pod-resources", mountPropagation: HostToContainer, readOnly: true}
            - {name: device-plugins, mountPath: "/var/lib/kubelet/device-plugins", mountPropagation: HostToContainer}
      containers:
        - name: done
          command: [sleep, infinity]
          image: "localhost/pinfold:0.11.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          resources: {requests: {cpu: "0", memory: "0"}, limits: {memory: 512Mi}}
      volumes:
        - name: revision
          downwardAPI:
            items: [{path: config.yaml, fieldRef: {fieldPath: "metadata.annotations['pinfold.dev/config']"}}]
        - {name: state, hostPath: {path: "/var/lib/pinfold", type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/pinfold, type: DirectoryOrCreate}}
        - {name: cgroup, hostPath: {path: /sys/fs/cgroup}}
        - {name: systemd, hostPath: {path: /run/systemd, type: DirectoryOrCreate}} # empty without systemd
        - {name: systemd-transient, hostPath: {path: /run/systemd/transient, type: DirectoryOrCreate}} # drop-ins of containers
        - {name: containerd, hostPath: {path: "/run/containerd", type: DirectoryOrCreate}}
        - {name: kubelet-0, hostPath: {path: "/var/lib/kubelet/pod-resources", type: DirectoryOrCreate}}
        - {name: device-plugins, hostPath: {path: "/var/lib/kubelet/device-plugins", type: DirectoryOrCreate}}
