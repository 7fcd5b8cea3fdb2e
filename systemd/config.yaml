# /etc/pinfold/config.yaml: an example to start from. `pinfold config check` says what it means on this machine,
# `pinfold config show` prints every value with its origin, `systemctl reload pinfold` applies a change.
# Files in config.d/ beside this one are read after it and win. All keys and defaults: docs/reference/configuration.md. A line that begins
# with # and no blank is a setting to uncomment.

# static: a Guaranteed pod whose container asks for whole CPUs gets them for itself. none: all CPUs are shared.
cpuManagerPolicy: static

# Never given away: the system's own services run here. On a machine with SMT keep whole cores, such as "0,64".
# `pinfold topology` shows the siblings. A pod that holds a CPU which is reserved later keeps it until it ends.
reservedSystemCPUs: "0"

# Kubelet options of the static policy, for one: whole cores only.
#cpuManagerPolicyOptions:
#  full-pcpus-only: "true"

# CPUs, and with memoryManagerPolicy Static memory, of a container from the same NUMA node where that is possible.
topologyManagerPolicy: best-effort

# A Guaranteed pod gets the CPUs of its spec.resources as a whole, for its containers to divide (docs/concepts/pod-level.md).
#topologyManagerScope: pod

# NUMA memory for Guaranteed pods. The amounts of reservedMemory must add up to systemReserved + kubeReserved + evictionHard;
# `pinfold config check` prints the sums.
#memoryManagerPolicy: Static
#systemReserved:
#  memory: 924Mi
#reservedMemory:
#  - numaNode: 0
#    limits:
#      memory: 1Gi

# A kubelet's own configuration instead of the keys above; what this file sets itself wins.
#kubeletConfig: /var/lib/kubelet/config.yaml

sources:
  manifests:
    path: /etc/pinfold/manifests

# none: decide and serve only, write nothing to cgroups.
enforcement:
  backend: cgroup
  # Beside a kubelet: containers begin once their CPUs are in force. Needs a runtime with NRI switched on.
  nri: {}
  # Beside a kubelet: a pod for which no CPUs are free waits, instead of starting in the shared pool.
  #unplaced: wait
  # Keep host services, interrupts and workqueues off exclusive CPUs: docs/guides/host-isolation.md.
  #hostIsolation: true

# Metrics and health, on loopback. port 0: none.
http:
  port: 9557
