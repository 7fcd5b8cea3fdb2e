# Objects have fixed names, so a cluster has one release. Helm merges maps with these defaults; set a key to null to remove it.
# A key with nothing after it is null too. The notes list the removed defaults, and sections that the chart needs cannot be removed.
# IPv6 and dual-stack clusters need no values; a cluster with only IPv6 is untested.
# In an umbrella chart, use `condition: pinfold.enabled`. This is untested.

image:
  repository: localhost/pinfold
  tag: "" # defaults to the chart's appVersion; the tag of an earlier release is rejected, so clear it with --set image.tag=""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The nodes that pinfold manages. null selects all nodes.
nodeSelector:
  pinfold/enabled: "true"
# For the agent and the cleanup. The default tolerates every taint.
tolerations:
  - operator: Exists

# A preset for `paths`: containerd (kubeadm, kind, EKS, GKE, AKS), crio, k3s, rke2, k0s or microk8s.
# containerd uses /run/containerd/containerd.sock and crio uses /run/crio/crio.sock, both with /var/lib/kubelet.
distribution: containerd
# Paths on the node. Empty values are taken from the preset.
paths:
  runtimeSocket: ""
  nriSocket: ""
  kubeletRoot: "" # the kubelet's --root-dir
  state: "" # /var/lib/pinfold in every preset

# The agent's configuration file; see `pinfold docs configuration` for all keys. A change restarts the agents node by node.
# The chart adds the paths above, and grants the permissions that these settings need.
config:
  cpuManagerPolicy: static
  # How many CPUs are never allocated exclusively. With SMT, use a multiple of the threads per core.
  # To choose the CPUs, set reservedSystemCPUs, such as "0,64", in a pool.
  kubeReserved:
    cpu: "1"
  topologyManagerPolicy: best-effort
  sources:
    kubelet: # provides static pods and the kubelet's settings
      url: https://127.0.0.1:10250 # the node's own addresses are tried first
      insecureSkipTLSVerify: true # kubelets sign their own certificate; allowed only for this node, and a caFile overrides it
      tokenFile: /var/run/secrets/kubernetes.io/serviceaccount/token
    apiserver: {} # watches pods, so that CPUs are allocated before the kubelet starts a pod
  enforcement:
    nri: {} # containers start once their cpuset is applied, so a pod without free CPUs waits; see `unplaced`
    onKubeletPolicy: observe # change nothing while the kubelet's own managers are on
    # true keeps host services, interrupts and workqueues off exclusive CPUs, and mounts the required host paths.
    # false restores the node's settings, and keeps the mounts; see `pinfold docs host-isolation`.
    # With `helm template` or Argo CD, set it to false before you remove it, or the agent lacks the mounts to restore the node.
    # hostIsolation: true
  reports:
    kubernetes: # for schedulers and `kubectl pinfold`
      events: true
      nodeResourceTopology: true # set it to false if another exporter writes these objects
      placementAnnotations: true
      unplacedAnnotations: true
      status: true # needs nodeResourceTopology
  # Metrics and health, without authentication. "::" serves IPv4 and IPv6, and port 0 turns the listener off.
  # The status page stays on the node's loopback.
  metrics:
    address: "::"
    port: 9560

# The agent requests nothing, and sets its own CPU weight. On a full node, pending pods would take a request while the
# agent is replaced, and the new agent would preempt a workload. Until the agent has raised its weight to that of one CPU,
# it has the lowest weight. If the namespace requires requests or a CPU limit, the cleanup and the migration get these too.
# The agent can start slowly while other pods saturate the shared CPUs, especially on cgroup v1.
# Include its memory in the kubelet's kubeReserved.
resources:
  requests:
    cpu: "0"
    memory: "0"
  limits:
    memory: 512Mi

# Node pools. Each pool gets the DaemonSet pinfold-pool-NAME. It runs on the selected nodes whose label `poolLabel` is NAME or
# one of `labelValues`. A pool can override config, resources, distribution and paths. All other nodes use the values above.
poolLabel: pinfold/pool
pools: {}
#  large:
#    labelValues: [m7i.metal-48xl] # with poolLabel: node.kubernetes.io/instance-type
#    config:
#      reservedSystemCPUs: "0,96"
#      topologyManagerPolicy: single-numa-node

rollout:
  # An invalid configuration affects at most this many ready nodes per pool. `helm upgrade` adds the number of nodes that are
  # not ready, unless this is a percentage.
  maxUnavailable: 1
  minReadySeconds: 5
  # Fail before anything changes if the namespace's LimitRanges, ResourceQuotas or Pod Security level would reject the agent.
  # The check needs `list` on LimitRanges, ResourceQuotas and Nodes, and `get` on the namespace. It runs one short pod to learn
  # whether a namespace is exempt from its Pod Security label. An upgrade that replaces no agent only warns.
  # The check does not cover admission webhooks and policies, a cluster's default Pod Security level, or `helm rollback`.
  checkAdmission: true

# The NodeResourceTopology CRD is created unless the cluster has it, and is never deleted. Tools that use `helm template`,
# such as Argo CD, cannot detect an existing CRD. Set this to false if another program manages the CRD.
crd:
  create: true

# This class keeps the kubelet from evicting the agent and the device plugin, and gives them the OOM score adjustment -997.
# With another class, they are among the first processes that the kernel kills when memory runs out.
priorityClassName: system-node-critical
podLabels: {}
podAnnotations: {}

# The security context of the containers that write cgroups. `pinfold docs security` explains each privilege.
securityContext:
  runAsUser: 0
  privileged: false
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
    add:
      - DAC_OVERRIDE # the root directory of a cgroup hierarchy has mode 0555
      - SYS_NICE # to let a running program's threads follow its container's CPUs
  seccompProfile:
    type: RuntimeDefault
  appArmorProfile:
    type: Unconfined # the default profile denies reading the host's processes
  seLinuxOptions:
    type: spc_t # container_t cannot write cgroups or connect to the runtime

# Adds a container that converts the state when the kubelet's managers are turned off or on; see `pinfold docs migration`.
migration:
  enabled: false

# Makes containers with exclusive CPUs or pinned memory wait for the agent, so that they start pinned after a reboot. An admission
# policy annotates new pods, and the runtime's validator enforces that (containerd 2.2, CRI-O 1.34); see `pinfold docs kubernetes`.
# The exclusive CPUs are also written to the container's spec, in case the agent crashes just before the start. The runtime applies
# that cpuset again in every resize, even after pinfold is removed.
# If a container's name has more than 53 characters, the annotation's key ends in `/pod`, and covers the whole pod. To require several
# plugins, list them all in the pod's template: `required-plugins.noderesource.dev: '["pinfold", "other"]'`. Editing the annotations of
# a running pod has no effect.
# The validator can also require pinfold for all containers, with `required_plugins = ["pinfold"]` and
# `tolerate_missing_plugins_annotation = "pinfold.dev/tolerate-missing"`; CRI-O's keys begin with `nri_validator_`. The node then does
# not come up after a reboot, unless every static pod, the network plugin and kube-proxy have that annotation.
requiredPlugin:
  enabled: false

# Advertises each NUMA node's free CPUs to the kubelet, so that it chooses GPUs and NICs beside them. The kubelet needs pinfold's
# topology policy and scope. Each node gets a second pod. In namespaces with the label pinfold/align-devices=true, pods with devices get the request.
# Read `pinfold docs device-plugin` before you enable or disable it.
devicePlugin:
  enabled: false
  # Extended resources that do not count as devices, because no device plugin provides them. `pinfold doctor` names them.
  ignoredResources: []

# A second kube-scheduler that sends pods only to nodes that can pin them. Pods opt in with `schedulerName: pinfold`. It never
# affects other pods. See `pinfold docs scheduler`.
scheduler:
  enabled: false
  replicas: 2
  image:
    repository: registry.k8s.io/kube-scheduler
    tag: "" # defaults to the cluster's version, so run `helm upgrade` after you upgrade the cluster
    pullPolicy: IfNotPresent
  # kube-scheduler's feature gates. Use those of the cluster's own scheduler, as in {DynamicResourceAllocation: true}.
  featureGates: {}
  # How strongly the extender's ranking counts. Spreading and preferred affinity have a weight of 2 each.
  # A lower weight favors them in a busy pool, and leaves more CPUs unusable.
  weight: 20
  # Sets schedulerName for new pods in namespaces with the label pinfold/scheduler=true. Needs MutatingAdmissionPolicy.
  namespacePolicy: false
  resources: # of kube-scheduler
    requests:
      cpu: 100m
      memory: 128Mi
  extenderResources:
    requests:
      cpu: 100m
      memory: 128Mi
    limits:
      memory: 1Gi
  nodeSelector: {}
  tolerations: []

# The queue accountant, its webhook and certificate, and reports from the agents. It needs KAI-Scheduler's CRDs.
accountant:
  enabled: false
  replicas: 2
  # The `queues` section; see `pinfold docs configuration`. The chart adds the ports, the Lease and the paths.
  config:
    apiserver: true
    ledger: true
    failOpen: false # a scale-up that cannot be checked is rejected, and can be retried
    auth:
      kubernetes: true
      protectMetrics: false
    webhook:
      knownPodsOnly: true
  failurePolicy: Fail # with Ignore, scale-ups are admitted unchecked while no replica is available
  resources: # see `pinfold docs accountant` for larger clusters
    requests:
      cpu: 200m
      memory: 256Mi
    limits:
      memory: 1Gi
  nodeSelector: {}
  tolerations: []
  # By default, Helm generates a certificate for ten years and keeps it across upgrades. Tools that use `helm template`,
  # such as Argo CD, would replace the certificate at every sync. Use cert-manager with those tools.
  certManager:
    enabled: false
    issuerRef: {} # an issuer that fills in ca.crt; by default the chart creates a CA
  # Only the API server may call the webhook.
  networkPolicy:
    enabled: true
    # CIDRs. The default is the API server's addresses at the time of the upgrade; `helm template` cannot look them up.
    webhookCallers: []

monitoring:
  podMonitor: # needs the Prometheus Operator
    enabled: false
    labels: {} # to match the Prometheus's podMonitorSelector
    interval: 30s
  prometheusRule: # the alerts; needs the Prometheus Operator
    enabled: false
    labels: {} # to match the Prometheus's ruleSelector
  dashboard: # a ConfigMap for Grafana's dashboard sidecar
    enabled: false
    namespace: "" # defaults to the release's namespace
    labels:
      grafana_dashboard: "1"

# `helm uninstall` unpins all containers, and removes pinfold's state and reports. It needs quota for one more pod on each node,
# and a place and quota for the pod pinfold-cleanup. If that pod cannot start, the agents keep running; remove the cause and repeat.
# The cleanup's pods go before other pending pods, but preempt nothing. With Argo CD or `helm template`, the cleanup runs after the
# deletion, so it cannot be repeated, and it never has requests.
cleanup:
  enabled: true
  allNodes: false # ignore nodeSelector, to include nodes that were selected earlier; those nodes need the image
  timeoutSeconds: 240 # keep it below Helm's --timeout
  # More tolerations for the pod that waits for the cleanup of all nodes. It also has the agent's, but avoids nodes that are down:
  # it tolerates only the NoExecute taints that a node had at the last install or upgrade, or whose keys are listed.
  # With Argo CD or `helm template`, list all NoExecute taints of the agents' nodes here.
  tolerations:
    - {key: node-role.kubernetes.io/control-plane, operator: Exists}
    - {key: node.kubernetes.io/unschedulable, operator: Exists}

# `helm test` runs a pod with this many exclusive CPUs. With full-pcpus-only, use the number of CPUs per core.
test:
  cpus: 1
