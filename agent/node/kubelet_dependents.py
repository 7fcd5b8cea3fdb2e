"""Detects running programs that work with the kubelet's static policy, but need a step of their own under pinfold.

They are recognized by the first word of their command line, because SPDK renames its main thread to `reactor_N`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from pathlib import Path

from agent.node.other_managers import ConflictingProgram, list_processes, read_arguments, read_process_name

_SEE_MANUAL = "see `pinfold docs compatibility`"
_RESERVE = "to reservedSystemCPUs, and leave strict-cpu-reservation off"
# program -> its name, what it depends on, and the remedy
_PROGRAMS = {
    # kubevirt/kubevirt, pkg/virt-handler/heartbeat
    "virt-handler": (
        "KubeVirt's virt-handler",
        (
            "sets the node labels cpumanager and kubevirt.io/cpumanager to false unless the kubelet's policy is static; "
            "VMs with dedicated CPUs then stay pending, and a restart of the kubelet can stop those that run"
        ),
        (
            "if you have such VMs, apply examples/kubernetes/kubevirt.yaml before you migrate this node; it needs "
            "Kubernetes 1.36, so keep the kubelet's static policy on earlier versions"
        ),
    ),
    # the instance manager of the V2 data engine starts it: longhorn/longhorn-manager, controller/instance_manager_controller.go
    "spdk_tgt": (
        "Longhorn's V2 data engine or another SPDK target (spdk_tgt)",
        "polls on fixed CPUs, and loses those that become exclusive to another pod",
        (
            "set Longhorn's data-engine-number-of-cpu-cores to 0, because other values need the kubelet's static policy; "
            f"add the CPUs of data-engine-cpu-mask {_RESERVE}"
        ),
    ),
    # openebs/mayastor, nix/pkgs/images
    "io-engine": (
        "Mayastor's io-engine",
        "polls on fixed CPUs, and loses those that become exclusive to another pod",
        f"add the CPUs of Mayastor's io_engine.coreList {_RESERVE}; its pod must not get exclusive CPUs",
    ),
}
_KATA_SHIM = "containerd-shim-kata"  # both of Kata's runtimes are installed as containerd-shim-kata-v2


def find_dependent_programs(proc: Path) -> Iterator[ConflictingProgram]:
    """Yield the first process of each program that depends on the kubelet's static policy or on fixed CPUs."""
    remaining = dict(_PROGRAMS)
    for pid, program in _list_programs(proc):
        if program in remaining:
            name, what, remedy = remaining.pop(program)
            yield ConflictingProgram(name, pid, what, f"{remedy}; {_SEE_MANUAL}")


def is_kata_running(proc: Path) -> bool:
    """Return whether a Kata sandbox runs on this node."""
    return any(program.startswith(_KATA_SHIM) for _, program in _list_programs(proc))


def _list_programs(proc: Path) -> Iterator[tuple[int, str]]:
    for process in list_processes(proc):
        yield int(process.name), posixpath.basename(read_arguments(process)[0]) or read_process_name(process)
