#!/bin/bash
# Shows a node of the test cluster the CPUs and NUMA nodes of a sysfs fixture. Run it on the node, before the kubelet starts:
#
#   node.sh NODE run show-machine.sh fixtures/sysfs/two-socket-smt
#
# The mounts exist only in the node's mount namespace, until its next reboot. The kernel rejects the fixture's CPUs, so the agent
# needs `enforcement.backend: none`. It also needs `node.root: /run/pinfold/machine`, because a pod mounts the real sysfs.
set -euo pipefail
[ -e /run/node-prepared ] || { echo "run this with node.sh NODE run" >&2; exit 1; }
mkdir -p /run/pinfold
cp -r "${1:?which fixture?}" /run/pinfold/machine
system=/run/pinfold/machine/sys/devices/system

cpus() { tr , '\n' <"$1" | while IFS=- read -r first last; do [ -z "$first" ] || seq "$first" "${last:-$first}"; done; }

# cAdvisor needs two things that the fixtures omit: a link to each CPU of a NUMA node, and each cache's CPUs as a mask.
for numa in "$system"/node/node*/; do
    for cpu in $(cpus "$numa/cpulist"); do ln -sfn "../../cpu/cpu$cpu" "$numa/cpu$cpu"; done
done
for list in "$system"/cpu/cpu*/cache/index*/shared_cpu_list; do
    mask=0
    for cpu in $(cpus "$list"); do mask=$((mask | 1 << cpu)); done # up to 64 CPUs
    printf '%08x,%08x\n' $((mask >> 32 & 0xffffffff)) $((mask & 0xffffffff)) >"${list%list}map"
done
for directory in cpu node; do mount --bind "$system/$directory" "/sys/devices/system/$directory"; done

# A kubelet that creates the cgroup kubepods writes all CPUs to its cpuset, even with cpuManagerPolicy none, and exits when
# the kernel rejects them. It starts if the cgroup already exists.
for hierarchy in /sys/fs/cgroup/*/; do mkdir -p "$hierarchy/kubepods"; done
for file in cpuset.cpus cpuset.mems; do cat "/sys/fs/cgroup/cpuset/$file" >"/sys/fs/cgroup/cpuset/kubepods/$file"; done
