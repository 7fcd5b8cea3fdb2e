"""Taking a node over from the kubelet, and handing it back: its state files <-> our state.

Files are checked one by one and against each other. Each kubelet version reads certain forms of them best (`forms_for`).
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from agent.formats.kubelet_files.allocated_pods import (
    PodAllocation,
    allocations,
    read_allocated_pods,
    write_allocated_pods,
)
from agent.formats.kubelet_files.checksum import CheckpointError, ChecksumResult, Reading
from agent.formats.kubelet_files.cpu_manager import (
    ContainerKey,
    CPUVersion,
    cpu_state,
    read_cpu_checkpoint,
    write_cpu_checkpoint,
)
from agent.formats.kubelet_files.memory_manager import (
    MemoryVersion,
    memory_state,
    read_memory_checkpoint,
    write_memory_checkpoint,
)
from agent.model.cpuset import CPUSet, union
from agent.model.machine import CPUTopology
from agent.model.pod import Pod
from agent.model.state import (
    CPUState,
    FirstGrant,
    Grants,
    MemoryState,
    NUMANodeState,
    PodPhase,
    PodRecord,
    ResizeState,
    State,
)
from agent.model.versions import minor_of
from agent.policy.cpumanager.options import FULL_PCPUS_ONLY, STRICT_RESERVATION
from agent.policy.go_text import parse_bool
from agent.policy.memorymanager.static import MachineState
from agent.policy.memorymanager.tables import count
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet


@dataclass(frozen=True, slots=True)
class Forms:
    """The form of each state file that a kubelet of one version reads."""

    cpu: CPUVersion
    memory: MemoryVersion | None  # None for a kubelet without memory manager
    allocated_pods: bool  # whether it keeps allocated resources in a file

    @property
    def pod_entries(self) -> bool:
        """Whether pod-level allocations can be written."""
        return self.cpu not in (CPUVersion.V1, CPUVersion.V2)


def forms_for(kubelet_version: str, *, pod_level_managers: bool) -> Forms:
    """The newest forms that this version reads. kubelet_version: "1.36", "v1.36.2".

    pod_level_managers: whether PodLevelResourceManagers is on there; 1.36 reads only the forms that go with its gate.
    Raises CheckpointError for a text that is no version, and for 1.17 and older: those know containers by their ids only.
    """
    minor = minor_of(kubelet_version)
    if minor is None:
        raise CheckpointError(f"{kubelet_version!r} is not a kubelet version", hint="write it as 1.36 or v1.36.2")
    if minor < 18:
        raise CheckpointError(
            f"kubelet {kubelet_version} names containers by their ids in its file, which pinfold does not keep",
            hint="drain the node and start that kubelet with an empty state",
        )
    if minor >= 37:
        return Forms(CPUVersion.V4, MemoryVersion.V3, True)
    if minor == 36 and pod_level_managers:
        return Forms(CPUVersion.V3, MemoryVersion.V2, True)
    return Forms(CPUVersion.V2, MemoryVersion.V1 if minor >= 21 else None, minor >= 33)


NEWEST = Forms(CPUVersion.V4, MemoryVersion.V3, True)


CPU_FILE, MEMORY_FILE, ALLOCATED_FILE = "cpu_manager_state", "memory_manager_state", "allocated_pods_state"


@dataclass(frozen=True, slots=True)
class Export:
    """The files that hand a node back."""

    files: Mapping[str, bytes]  # name -> bytes
    lost: tuple[str, ...]  # what we know and the files cannot hold
    refused: tuple[str, ...]  # why that kubelet will not start with them


def export(state: State, forms: Forms) -> Export:
    """The kubelet's files for this state, in these forms."""
    cpu, memory = state.grants.cpu, state.grants.memory
    if not forms.pod_entries:
        cpu, memory = _without_pod_level_cpus(cpu), _without_pod_level_memory(memory)
    files = {CPU_FILE: write_cpu_checkpoint(state.policy.cpu_policy, cpu, forms.cpu)}
    if forms.memory is not None:
        files[MEMORY_FILE] = write_memory_checkpoint(state.policy.memory_policy, memory, forms.memory)
    if forms.allocated_pods:
        files[ALLOCATED_FILE] = write_allocated_pods(
            {
                uid: PodAllocation({each.name: each.resources for each in record.pod.containers}, record.pod.resources)
                for uid, record in state.pods.items()
            }
        )
    return Export(files, tuple(_lost(state, forms)), tuple(_refused(state, cpu)))


def sharing_isolated(state: State) -> State:
    """Return the state with the free CPUs of `isolcpus=` in the shared pool: a kubelet rejects a file that omits them.

    They are the CPUs that a saved state has neither in the pool nor with a pod.
    """
    cpu, policy = state.grants.cpu, state.policy
    if policy.cpu_policy != "static":
        return state
    strict = parse_bool(policy.cpu_options.get(STRICT_RESERVATION, "false"))
    shareable = policy.online - policy.reserved_cpus if strict else policy.online
    cpu = replace(cpu, default=cpu.default | (shareable - cpu.held))
    return replace(state, grants=replace(state.grants, cpu=cpu))


def _without_pod_level_cpus(cpu: CPUState) -> CPUState:
    """Pod-level CPUs that no container holds go back to the shared pool, or the kubelet would miss them."""
    kept = union(cpus for sets in cpu.entries.values() for cpus in sets.values())
    return CPUState(cpu.default | (union(cpu.pod_entries.values()) - kept), cpu.entries)


def _without_pod_level_memory(memory: MemoryState) -> MemoryState:
    if not memory.pod_entries:
        return memory
    left = replace(memory, pod_entries={})
    return replace(left, machine=count(_emptied(memory.machine), left).machine)


def _emptied(machine: MachineState) -> MachineState:
    return {
        node: NUMANodeState(
            0,
            1 << node,
            {kind: replace(table, reserved=0, free=table.allocatable) for kind, table in state.memory.items()},
        )
        for node, state in machine.items()
    }


def _lost(state: State, forms: Forms) -> Iterator[str]:
    names = {uid: record.pod.namespaced_name for uid, record in state.pods.items()}
    if not forms.pod_entries:
        for uid in {**state.grants.cpu.pod_entries, **state.grants.memory.pod_entries}:
            yield f"pod {names.get(uid, uid)}: its pod-level allocation; that kubelet sees only what its containers hold"
    if forms.memory is None and state.grants.memory.entries:
        yield "all memory grants: that kubelet has no memory manager"
    for uid, record in state.pods.items():
        if record.resize.state is not ResizeState.NONE:
            yield f"pod {names[uid]}: its resize ({record.resize.state}) begins anew"
        if record.unplaced is not None:
            yield (
                f"pod {names[uid]}: that it is unplaced. The kubelet ends this pod if it finds no room for it either: "
                "make room, or move the pod, before you hand the node back"
            )
        if record.degraded is not None:
            yield f"pod {names[uid]}: that it is degraded ({record.degraded.message})"
    if state.pods:
        yield "first-admission sets, stored hints and times of admission of all pods"
    theirs = {uid for uid, record in state.pods.items() if admitted_by_kubelet(record.source)}
    if set(state.manifest_uids.values()) - theirs:
        yield "UIDs of manifests without one: the kubelet makes its own, so those pods are new to it"


def ended_by_whole_cores(state: State, topology: CPUTopology) -> Iterator[str]:
    """The running pods that a kubelet with `full-pcpus-only` ends when it starts (SMTAlignmentError; seen with 1.34).

    It judges each pod as a new one: the CPUs must be whole cores, and as many must be free beside those that the pod holds.
    """
    if not parse_bool(state.policy.cpu_options.get(FULL_PCPUS_ONLY, "false")):
        return
    reserved = union(core for core in map(CPUSet, topology.core_masks.values()) if core & state.policy.reserved_cpus)
    free = len(state.grants.cpu.default - reserved)
    for uid, sets in state.grants.cpu.entries.items():
        if any(len(cpus) % topology.cpus_per_core or len(cpus) > free for cpus in sets.values()):
            yield state.pods[uid].pod.namespaced_name if uid in state.pods else uid


def _refused(state: State, cpu: CPUState) -> Iterator[str]:
    """The kubelet's own checks at its start, as far as the state shows them."""
    if state.policy.cpu_policy != "static":
        return
    held = union(cpus for sets in cpu.entries.values() for cpus in sets.values())
    if not cpu.default and held:
        yield "the shared pool is empty"
    if cpu.default & held:
        yield f"CPUs {cpu.default & held} are shared and with a pod"
    strict = parse_bool(state.policy.cpu_options.get(STRICT_RESERVATION, "false"))
    reserved = state.policy.reserved_cpus
    if not strict and not reserved <= cpu.default:
        yield f"reserved CPUs {reserved - cpu.default} are not in the shared pool"
    expected = state.policy.online - reserved if strict else state.policy.online
    known = cpu.default | held | union(cpu.pod_entries.values())
    if known != expected:
        yield f"CPUs {_differing(known, expected)} are in the files and not online, or the other way round"


def _differing(one: CPUSet, other: CPUSet) -> CPUSet:
    return (one - other) | (other - one)


_READERS = {CPU_FILE: read_cpu_checkpoint, MEMORY_FILE: read_memory_checkpoint, ALLOCATED_FILE: read_allocated_pods}
_SOURCE = "kubernetes.io/config.source"
_STATIC = ("file", "http")  # a static pod of the kubelet


@dataclass(frozen=True, slots=True)
class Imported:
    """What the files hold."""

    grants: Grants
    # cpu_policy, memory_policy: as in the files, "none" and "None" where the file is absent
    cpu_policy: str = "none"
    memory_policy: str = "None"
    allocated: Mapping[str, PodAllocation] = field(default_factory=dict)
    notes: tuple[str, ...] = ()  # peculiarities of the files, for people; none forbids the import


def read_files(
    files: Mapping[str, bytes], containers: Mapping[str, ContainerKey] | None = None, *, accept_unverified: bool = False
) -> Imported:
    """The content of `cpu_manager_state`, `memory_manager_state`, `allocated_pods_state`, whichever are there.

    containers: for a CPU file of V1. Raises CheckpointError for a file that is damaged or unreadable, for one without
    checksum unless accept_unverified, and where a value means nothing.
    """
    readings = {name: _reading(name, data, accept_unverified=accept_unverified) for name, data in files.items()}
    cpu = readings.get(CPU_FILE)
    memory = readings.get(MEMORY_FILE)
    allocated = readings.get(ALLOCATED_FILE)
    grants = Grants(
        cpu_state(cpu, containers) if cpu is not None else CPUState(),
        memory_state(memory) if memory is not None else MemoryState(),
    )
    cpu_policy = cpu.content()["policyName"] if cpu is not None else "none"
    memory_policy = memory.content()["policyName"] if memory is not None else "None"
    notes = [*_file_notes(readings), *_pair_notes(grants, cpu_policy, memory_policy)]
    notes += [f"{name}: {newer}, and is left out" for name, data in files.items() if (newer := _newer(data))]
    found = allocations(allocated) if allocated is not None else {}
    return Imported(grants, cpu_policy, memory_policy, found, tuple(notes))


_KNOWN = {
    *("policyName", "defaultCpuSet", "defaultCPUSet", "machineState", "entries", "podEntries"),
    *("checksum", "data", "dataChecksum"),
}
_WITHOUT = (
    "nothing was imported; `pinfold checkpoint verify` says what else is wrong; without this file pinfold takes over what the "
    "cgroups of running containers prove: set the kubelet's policies to none, move the file away, start pinfold"
)


def _newer(data: bytes) -> str:
    """That a file has fields of which no kubelet so far is known; "" where it has none."""
    try:
        members = json.loads(data)
    except (ValueError, RecursionError):
        return ""
    unknown = sorted(members.keys() - _KNOWN) if isinstance(members, dict) else []
    return (
        f"a newer kubelet has written {', '.join(map(repr, unknown[:3]))}, which is not known here" if unknown else ""
    )


def _reading(name: str, data: bytes, *, accept_unverified: bool) -> Reading:
    reading = _READERS[name](data)
    if reading.verdict in (ChecksumResult.DAMAGED, ChecksumResult.UNREADABLE):
        newer = _newer(data)
        text = f"{name}{f' (version {reading.version})' if reading.version else ''}: {reading.verdict}: {reading.why}"
        raise CheckpointError(
            f"{text}; {newer}" if newer else text,
            hint="install a pinfold that knows this kubelet's files" if newer else _WITHOUT,
        )
    if reading.verdict is ChecksumResult.UNVERIFIED and not accept_unverified:
        raise CheckpointError(
            f"{name}: carries no checksum", hint="look at it (pinfold checkpoint show), then give --accept-unverified"
        )
    return reading


def _file_notes(readings: Mapping[str, Reading]) -> Iterator[str]:
    for name, reading in readings.items():
        if reading.verdict is ChecksumResult.UNVERIFIED:
            yield f"{name}: taken without a checksum"
        if reading.inline_differs:
            yield f"{name}: its fields for older kubelets say something else; `data` counts"


def _pair_notes(grants: Grants, cpu_policy: str, memory_policy: str) -> Iterator[str]:
    """Signs that the CPU and the memory file are not of one moment of one node."""
    if cpu_policy != "static" or memory_policy != "Static":
        return
    cpu = {**grants.cpu.entries, **grants.cpu.pod_entries}
    memory = {**grants.memory.entries, **grants.memory.pod_entries}
    for uid in cpu:
        if uid not in memory:
            yield f"pod {uid} holds CPUs but no memory: one of the two files is older"
    for uid, sets in grants.cpu.entries.items():
        for name in sets:
            if uid in memory and uid not in grants.memory.pod_entries and name not in grants.memory.entries[uid]:
                yield f"pod {uid}, container {name}: holds CPUs but no memory (as a finished init container does)"


def switched_off(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """What a kubelet of the same version writes into its managers' files once their policies are off.

    Over these it starts with policy `none` and with no other: so a kubelet that is still to be told cannot give the CPUs of
    running pods away anew.
    """
    found = {}
    if CPU_FILE in files:
        cpu = CPUVersion(read_cpu_checkpoint(files[CPU_FILE]).version)
        found[CPU_FILE] = write_cpu_checkpoint("none", CPUState(), cpu)
    if MEMORY_FILE in files:
        memory = MemoryVersion(read_memory_checkpoint(files[MEMORY_FILE]).version)
        found[MEMORY_FILE] = write_memory_checkpoint("None", MemoryState(), memory)
    return found


def record_pods(
    imported: Imported, pods: Iterable[Pod], *, beside_kubelet: bool = False
) -> tuple[dict[str, PodRecord], dict[str, str]]:
    """Records for those of the kubelet's pods that hold something, and the UIDs of static pods by "namespace/name".

    beside_kubelet: that kubelet goes on to run them, so they keep the names that it lists. Where pinfold itself runs the
    manifests, a static pod's name loses the node's name that the kubelet appends, so that its manifest is known again.
    """
    records: dict[str, PodRecord] = {}
    uids: dict[str, str] = {}
    grants = imported.grants
    held = {*grants.holders, *imported.allocated}
    for pod in sorted(pods, key=lambda pod: pod.creation_timestamp):  # admission follows creation
        if pod.uid not in held:
            continue
        static = not beside_kubelet and pod.annotations.get(_SOURCE) in _STATIC
        if static and pod.node_name:
            pod = replace(pod, name=pod.name.removesuffix(f"-{pod.node_name.lower()}"))
        pod = _allocated(pod, imported.allocated.get(pod.uid))
        source = "manifests" if static else "apiserver"
        records[pod.uid] = PodRecord(pod, PodPhase.RUNNING, source=source, first=FirstGrant.of(grants, pod.uid))
        if static:
            uids[pod.namespaced_name] = pod.uid
    return records, uids


def _allocated(pod: Pod, allocation: PodAllocation | None) -> Pod:
    """The pod with its allocated resources in place of those it asks for."""
    if allocation is None:
        return pod
    containers = tuple(
        replace(each, resources=allocation.containers.get(each.name, each.resources)) for each in pod.containers
    )
    return replace(
        pod, containers=containers, resources=allocation.pod if allocation.pod is not None else pod.resources
    )
