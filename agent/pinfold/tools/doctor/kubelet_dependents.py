"""Detects running programs that work with the kubelet's static policy, but need a step of their own under pinfold.

They are recognized by the first word of their command line, because SPDK renames its main thread to `reactor_N`.
If several programs share a binary, the subcommand must match too.

Whether that step has been taken is not checked. The Kubernetes Power Manager is not detected.
"""

import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path

from pinfold.startup.other_managers import ConflictingProgram, list_processes, read_arguments, read_process_name

_SEE_MANUAL = "see `pinfold docs other-programs`"
_RESERVE = "to reservedSystemCPUs, and leave strict-cpu-reservation off"
# program, with any subcommand -> its name, what it depends on, and the remedy
_PROGRAMS = frozendict(
    {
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
        # scylladb/scylla-operator, pkg/controller/nodetune/tune.go and pkg/controller/nodeconfigpod/sync_configmaps.go
        "scylla-operator node-setup-daemon": (
            "ScyllaDB's node tuning (scylla-operator node-setup-daemon)",
            (
                "fails unless the kubelet's PodResources socket lists the CPUs of each Guaranteed ScyllaDB pod; under pinfold, "
                "running ScyllaDB pods then become not ready, and new ones do not start"
            ),
            (
                "before you migrate this node, turn the tuning off in each NodeConfig that selects it: if that has a "
                "localDiskSetup, set spec.disableOptimizations: true; otherwise delete it, because that setting then crashes "
                "the operator; to keep the tuning, move the node to a NodeConfig whose daemon reads pinfold's socket instead"
            ),
        ),
        # the V2 data engine's instance manager starts it: longhorn/longhorn-manager, controller/instance_manager_controller.go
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
)
_KATA_SHIM = "containerd-shim-kata"  # both of Kata's runtimes are installed as containerd-shim-kata-v2


def find_dependent_programs(proc: Path) -> Iterator[ConflictingProgram]:
    """Yield the first process of each program that depends on the kubelet's static policy or on fixed CPUs."""
    remaining = dict(_PROGRAMS)
    for pid, program, arguments in _list_programs(proc):
        for key in (program, f"{program} {_find_subcommand(arguments)}"):
            if key in remaining:
                name, what, remedy = remaining.pop(key)
                yield ConflictingProgram(name, pid, what, f"{remedy}; {_SEE_MANUAL}")


def warn_about_dependent_programs(proc: Path) -> Iterator[str]:
    """Yield a line of a migration's plan for each of those programs."""
    for program in find_dependent_programs(proc):
        yield f"warning: {program} ({program.hint})"


def is_kata_running(proc: Path) -> bool:
    """Return whether a Kata sandbox runs on this node."""
    return any(program.startswith(_KATA_SHIM) for _, program, _ in _list_programs(proc))


def _list_programs(proc: Path) -> Iterator[tuple[int, str, list[str]]]:
    """Yield the PID, the program and the arguments of each process."""
    for process in list_processes(proc):
        path, *arguments = read_arguments(process)
        yield int(process.name), posixpath.basename(path) or read_process_name(process), arguments


def _find_subcommand(arguments: Sequence[str]) -> str:
    """Return the first argument that is neither a flag nor its value. Each global flag of scylla-operator has a value."""
    words = iter(arguments)
    for word in words:
        if not word.startswith("-"):
            return word
        has_value = "=" in word or (not word.startswith("--") and len(word) > 2)  # as in --loglevel=2 or -v2
        if not has_value:
            next(words, "")
    return ""
