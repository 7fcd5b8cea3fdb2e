# Gives each Guaranteed pod its CPUs and memory from one NUMA node of a machine with two; see `pinfold docs memory`. Pass it with -f.
# The CPU IDs are those of the sample machine. Replace them with your own, which `pinfold topology` shows.
config:
  cpuManagerPolicy: static
  # One whole core in each socket. This list overrides a number in kubeReserved.cpu.
  # A larger machine does not need more by itself, but pinned pods can shrink the shared pool to these CPUs. Reserve what the
  # host's daemons use at their peak, as `systemd-cgtop` shows for system.slice, rounded up to whole cores.
  reservedSystemCPUs: "0,16,8,24"
  topologyManagerPolicy: single-numa-node
  topologyManagerScope: pod
  # Spread new pods. Otherwise one NUMA node fills first, and one small resize there can unpin the memory of every pod.
  # No NUMA node stays empty, so on a nearly full machine, a large pod can wait more often.
  topologyManagerPolicyOptions:
    numa-allocation-strategy: least-allocated
  memoryManagerPolicy: Static
  kubeReserved: {memory: 1Gi}
  systemReserved: {memory: 2560Mi}
  evictionHard: {memory.available: 512Mi}
  # Must add up to the three amounts above, 4Gi. Helm does not check that, but the agent does not start with another sum.
  # The host and unpinned pods take pages on both NUMA nodes, so reserve memory on both.
  reservedMemory:
    - {numaNode: 0, limits: {memory: 2Gi}}
    - {numaNode: 1, limits: {memory: 2Gi}}
