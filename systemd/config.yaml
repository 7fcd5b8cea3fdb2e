# The default /etc/pinfold/config.yaml. `pinfold config check` validates it against this machine, `pinfold config show`
# prints every value with its origin, and `systemctl reload pinfold` applies changes. Files in config.d/ override this one.
# See `pinfold docs configuration` for all keys and defaults. Lines that start with # and no space are optional settings.

# static: containers of Guaranteed pods that request whole CPUs get exclusive CPUs. none: all CPUs are shared.
cpuManagerPolicy: static

# CPUs for system services; they are never allocated exclusively. With SMT, reserve whole cores, such as "0,64".
# `pinfold topology` shows the SMT siblings. If you reserve an allocated CPU, the pod keeps that CPU until the pod terminates.
# The agent does not start if a reserved CPU is offline, so remove the SMT siblings from this list before you boot with nosmt.
reservedSystemCPUs: "0"

# The kubelet's options for the static policy. For example, allocate only whole physical cores.
#cpuManagerPolicyOptions:
#  full-pcpus-only: "true"

# Align a container's CPUs on one NUMA node if possible. With memoryManagerPolicy: Static, its memory is aligned too.
topologyManagerPolicy: best-effort

# Allocate the CPUs of a Guaranteed pod's spec.resources to the pod as a whole; see `pinfold docs pod-level`.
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

# Read the keys above from a kubelet config instead. Keys that are set in this file take precedence.
#kubeletConfig: /var/lib/kubelet/config.yaml

# Pods of Kubernetes are pinned only if you add a source for them; see `pinfold docs kubernetes`.
sources:
  manifests:
    path: /etc/pinfold/manifests

# With backend: none, the agent computes and serves allocations but does not write cgroups.
enforcement:
  backend: cgroup
  # If a kubelet pins containers itself, start anyway and change nothing; see `pinfold docs migration`.
  onKubeletPolicy: observe
  # On a Kubernetes node, containers start only once their cpuset is applied. The runtime must have NRI enabled.
  nri: {}
  # On a Kubernetes node, a pod waits if no exclusive CPUs are free. With share, it starts in the shared pool.
  #unplaced: share
  # Other services leave the CPUs of pins by default. With true, interrupts and workqueues leave too, and so does the host of
  # a Kubernetes node. With false, nothing leaves. See `pinfold docs host-isolation`.
  #hostIsolation: true

# Metrics and health endpoints, on loopback. Port 0 disables them.
http:
  port: 9557
