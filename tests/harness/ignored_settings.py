"""Settings with a name that pinfold ignores, and similar settings that are valid."""

# The settings, the ignored key, and a part of the advice. The chart's tests use both tables too.
IGNORED = [
    ({"systemReserved": {"cpus": "2"}}, "systemReserved.cpus", "did you mean cpu?"),
    ({"systemReserved": {"CPU": "2"}}, "systemReserved.CPU", "did you mean cpu?"),
    ({"kubeReserved": {"mem": "1Gi"}}, "kubeReserved.mem", "did you mean memory?"),
    ({"kubeReserved": {"gpus.example/x": "1"}}, "kubeReserved.gpus.example/x", "use one of cpu, memory"),
    ({"evictionHard": {"memory.availble": "1Gi"}}, "evictionHard.memory.availble", "did you mean memory.available?"),
    *(({"evictionHard": {"nodefs.available": text}}, "evictionHard.nodefs.available", "invalid threshold")
      for text in ("1GB", "101%", "-1%", "-1", "")),
    ({"reservedMemory": [{"numaNode": 0, "limits": {"hugepages-2M": "2Mi"}}]},
     "reservedMemory.0.limits.hugepages-2M", "did you mean hugepages-2Mi?"),
    ({"cpuManagerPolicyOptions": {"full-pcpu-only": "true"}}, "cpuManagerPolicyOptions.full-pcpu-only", "full-pcpus-only?"),
    ({"topologyManagerPolicyOptions": {"prefer-closest": "true"}},
     "topologyManagerPolicyOptions.prefer-closest", "prefer-closest-numa-nodes?"),
    ({"topologyManagerPolicyOptions": {"full-pcpus-only": "true"}}, "topologyManagerPolicyOptions.full-pcpus-only", "use one of"),
    *(({"featureGates": {name: True}}, f"featureGates.{name}", "did you mean PodLevelResourceManagers?")
      for name in ("PodLevelResourcesManager", "podLevelResourceManagers", "PodLevelResoruceManagers")),
]  # fmt: skip
_OTHER_GATES = (
    "CPUManager CPUManagerPolicyOptions MemoryManager TopologyManagerPolicyAlphaOptions TopologyManagerPolicyBetaOptions "
    "InPlacePodVerticalScalingAllocatedStatus InPlacePodVerticalScalingInitContainers KubeletPodResourcesGet LoggingAlphaOptions"
)
VALID = [
    {"systemReserved": {"cpu": "1", "memory": "1Gi", "ephemeral-storage": "1Gi", "pid": "100", "hugepages-2Mi": "2Mi"}},
    {"evictionHard": {"memory.available": "0%", "containerfs.inodesFree": "7.5%"}},
    {"evictionHard": {"pid.available": "1k", "imagefs.available": "100%"}},
    {"reservedMemory": [{"numaNode": 0, "limits": {"memory": "1Gi", "hugepages-1Gi": "1Gi"}}]},
    {"featureGates": dict.fromkeys([*_OTHER_GATES.split(), "PodLevelResources", "AllBeta"], True)},
    {"topologyManagerPolicyOptions": {"numa-allocation-strategy": "x", "max-allowable-numa-nodes": "9"}},
    {"kubeletVersion": "1.40", "cpuManagerPolicyOptions": {"future": "true"}},
]  # fmt: skip
