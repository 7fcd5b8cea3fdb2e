"""Converts between the kubelet's checkpoint files and pinfold's state, for taking over a node and handing it back.

Files are verified individually and against each other. `forms_for` selects the formats for a kubelet version.

Unlike the checkpoints that are planned for kubelet 1.38, exported ones do not record which CPUs were allocated at admission.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

from pinfold.checkpoints.formats.kubelet.allocated_pods import (
    PodAllocation,
    allocations,
    read_allocated_pods,
    write_allocated_pods,
)
from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError, ChecksumResult, Reading
from pinfold.checkpoints.formats.kubelet.cpu_manager import (
    ContainerKey,
    CPUVersion,
    cpu_state,
    read_cpu_checkpoint,
    write_cpu_checkpoint,
)
from pinfold.checkpoints.formats.kubelet.memory_manager import (
    MemoryVersion,
    memory_state,
    read_memory_checkpoint,
    write_memory_checkpoint,
)
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import Pod
from pinfold.model.state import (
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
from pinfold.model.text.plurals import format_cpus
from pinfold.model.versions import STRICT_RESERVATION, parse_minor_version
from pinfold.policies.go_text import parse_bool
from pinfold.policies.memorymanager.static import MachineState
from pinfold.policies.memorymanager.tables import count
from pinfold.policies.peak import list_init_containers, sum_blocks
from pinfold.policies.pods.source_kinds import admitted_by_kubelet


@dataclass(frozen=True, slots=True)
class Forms:
    """The checkpoint formats that one kubelet version reads."""

    cpu: CPUVersion
    memory: MemoryVersion | None  # None for a kubelet without memory manager
    allocated_pods: bool  # whether the kubelet checkpoints allocated resources

    @property
    def pod_entries(self) -> bool:
        """Whether these formats can store pod-level allocations."""
        return self.cpu not in (CPUVersion.V1, CPUVersion.V2)


def forms_for(kubelet_version: str, *, pod_level_managers: bool) -> Forms:
    """Return the newest checkpoint formats that a kubelet version reads.

    kubelet_version: such as "1.36" or "v1.36.2".
    pod_level_managers: whether PodLevelResourceManagers is enabled; in 1.36, this feature gate selects the formats.

    Raises CheckpointError for an invalid version, and for 1.17 and older, which identify containers only by ID.
    """
    minor = parse_minor_version(kubelet_version)
    if minor is None:
        raise CheckpointError(
            f"{kubelet_version!r} is not a kubelet version", hint="use a version such as 1.36 or v1.36.2"
        )
    if minor < 18:
        raise CheckpointError(
            f"kubelet {kubelet_version} identifies containers by ID in its checkpoint, and pinfold does not store container IDs",
            hint="drain the node and start that kubelet without checkpoint files",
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
    """The checkpoint files for handing a node back to the kubelet."""

    files: Mapping[str, bytes]  # file name -> content
    lost: tuple[str, ...]  # information that these files cannot store
    refused: tuple[str, ...]  # reasons why the kubelet would reject these files at startup


def export(state: State, forms: Forms) -> Export:
    """Encode the state as kubelet checkpoint files in the given formats."""
    grants = state.grants if forms.pod_entries else drop_pod_level_allocations(state).grants
    cpu, memory = grants.cpu, grants.memory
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
    return Export(
        files, tuple(_describe_export_losses(state, forms)), tuple(_predict_kubelet_startup_failures(state, cpu))
    )


def add_isolated_cpus_to_shared_pool(state: State) -> State:
    """Return the state with the unallocated `isolcpus=` CPUs added to the shared pool.

    The kubelet requires these CPUs in its checkpoint. A CPU counts as isolated if it is neither in the shared pool
    nor allocated to a pod.
    """
    cpu, policy = state.grants.cpu, state.policy
    if policy.cpu_policy != "static":
        return state
    strict = parse_bool(policy.cpu_options.get(STRICT_RESERVATION, "false"))
    shareable = policy.online - policy.reserved_cpus if strict else policy.online
    cpu = replace(cpu, default=cpu.default | (shareable - cpu.held))
    return replace(state, grants=replace(state.grants, cpu=cpu))


def drop_pod_level_allocations(state: State) -> State:
    """Return the state for a kubelet without PodLevelResourceManagers. The containers keep their CPUs and NUMA nodes."""
    return replace(state, grants=Grants(_drop_pod_level_cpus(state.grants.cpu), _drop_pod_level_memory(state)))


def _drop_pod_level_cpus(cpu_allocations: CPUState) -> CPUState:
    """Return the CPU state without pod-level allocations.

    Pod-level CPUs that no container uses move to the shared pool, so that the checkpoint still lists every CPU.
    """
    kept = union(*sets.values() for sets in cpu_allocations.entries.values())
    return CPUState(
        cpu_allocations.default | (union(cpu_allocations.pod_entries.values()) - kept), cpu_allocations.entries
    )


def _drop_pod_level_memory(state: State) -> MemoryState:
    """Charge each pod's memory to its containers, but only once, although all in the pod shared pool list that whole pool."""
    memory = state.grants.memory
    if not memory.pod_entries:
        return memory
    entries = dict(memory.entries)
    for uid in memory.pod_entries.keys() & entries.keys():
        remaining = sum_blocks(memory.pod_entries[uid])
        init = list_init_containers(state.pods[uid].pod) if uid in state.pods else ()
        charged = {}
        for name in sorted(
            entries[uid], key=lambda name: name in init
        ):  # the kubelet releases an init container's blocks
            blocks = []
            for block in entries[uid][name]:
                blocks.append(replace(block, size=min(block.size, remaining[block.type])))
                remaining[block.type] -= blocks[-1].size
            charged[name] = tuple(blocks)
        entries[uid] = charged
    left = MemoryState(memory.machine, entries)
    return replace(left, machine=count(_clear_memory_allocations(memory.machine), left).machine)


def _clear_memory_allocations(machine: MachineState) -> MachineState:
    return {
        node: NUMANodeState(
            0,
            1 << node,
            {kind: replace(table, reserved=0, free=table.allocatable) for kind, table in state.memory.items()},
        )
        for node, state in machine.items()
    }


def describe_pod_level_losses(state: State) -> Iterator[str]:
    """Yield what `drop_pod_level_allocations` removes."""
    for uid in {**state.grants.cpu.pod_entries, **state.grants.memory.pod_entries}:
        name = state.pods[uid].pod.namespaced_name if uid in state.pods else uid
        yield f"pod-level allocation of pod {name}: the target kubelet restores only container allocations"


def _describe_export_losses(state: State, formats: Forms) -> Iterator[str]:
    names = {uid: record.pod.namespaced_name for uid, record in state.pods.items()}
    if not formats.pod_entries:
        yield from describe_pod_level_losses(state)
    if formats.memory is None and state.grants.memory.entries:
        yield "all memory allocations: the target kubelet has no memory manager"
    for uid, record in state.pods.items():
        if record.resize.state is not ResizeState.NONE:
            yield f"resize status of pod {names[uid]} ({record.resize.state}): the resize starts again"
        if record.unplaced is not None:
            yield (
                f"unplaced status of pod {names[uid]}. The kubelet terminates this pod if it does not fit: "
                "free resources or move the pod before you hand the node back"
            )
        if record.degraded is not None:
            yield f"degraded status of pod {names[uid]} ({record.degraded.message})"
    if state.pods:
        yield "the original allocations, topology hints and admission times of all pods"
    theirs = {uid for uid, record in state.pods.items() if admitted_by_kubelet(record.source)}
    if set(state.manifest_uids.values()) - theirs:
        yield "the UIDs generated for manifests: the kubelet generates new UIDs and treats those pods as new"


def _predict_kubelet_startup_failures(state: State, cpu_checkpoint: CPUState) -> Iterator[str]:
    """Yield the known reasons why the kubelet would reject the exported CPU checkpoint at startup."""
    if state.policy.cpu_policy != "static":
        return
    held = union(*sets.values() for sets in cpu_checkpoint.entries.values())
    if not cpu_checkpoint.default and held:
        yield "the shared pool is empty"
    if cpu_checkpoint.default & held:
        yield f"CPUs {cpu_checkpoint.default & held} are both in the shared pool and allocated to a pod"
    strict = parse_bool(state.policy.cpu_options.get(STRICT_RESERVATION, "false"))
    reserved = state.policy.reserved_cpus
    if not strict and not reserved <= cpu_checkpoint.default:
        yield f"reserved CPUs {reserved - cpu_checkpoint.default} are not in the shared pool"
    expected = state.policy.online - reserved if strict else state.policy.online
    known = cpu_checkpoint.default | held | union(cpu_checkpoint.pod_entries.values())
    if known != expected:
        yield f"the checkpoint's CPUs and the online CPUs differ in {format_cpus(_symmetric_difference(known, expected))}"


def _symmetric_difference(left: CPUSet, right: CPUSet) -> CPUSet:
    return (left - right) | (right - left)


_READERS = frozendict(
    {CPU_FILE: read_cpu_checkpoint, MEMORY_FILE: read_memory_checkpoint, ALLOCATED_FILE: read_allocated_pods}
)
_SOURCE_ANNOTATION = "kubernetes.io/config.source"
_STATIC_POD_SOURCES = ("file", "http")  # the config sources of static pods


@dataclass(frozen=True, slots=True)
class Imported:
    """The content imported from the kubelet's checkpoint files."""

    grants: Grants
    # cpu_policy, memory_policy: from the files; "none" and "None" if the file is absent
    cpu_policy: str = "none"
    memory_policy: str = "None"
    allocated: Mapping[str, PodAllocation] = frozendict()
    notes: tuple[str, ...] = ()  # warnings about the files that do not prevent the import
    missing: tuple[str, ...] = ()  # the absent CPU and memory checkpoints; their allocations are unknown


def read_files(
    files: Mapping[str, bytes], containers: Mapping[str, ContainerKey] | None = None, *, accept_unverified: bool = False
) -> Imported:
    """Import `cpu_manager_state`, `memory_manager_state` and `allocated_pods_state`, whichever are present.

    containers: the runtime's containers, required for a V1 CPU checkpoint.
    accept_unverified: accept files without a checksum.

    Raises CheckpointError if a file is damaged, unreadable or unverified, or contains an invalid value.
    """
    readings = {
        name: _read_verified_checkpoint(name, data, accept_unverified=accept_unverified) for name, data in files.items()
    }
    cpu = readings.get(CPU_FILE)
    memory = readings.get(MEMORY_FILE)
    allocated = readings.get(ALLOCATED_FILE)
    grants = Grants(
        cpu_state(cpu, containers) if cpu is not None else CPUState(),
        memory_state(memory) if memory is not None else MemoryState(),
    )
    grants = _drop_empty_entries(grants)
    cpu_policy = cpu.content()["policyName"] if cpu is not None else "none"
    memory_policy = memory.content()["policyName"] if memory is not None else "None"
    notes = [*_collect_file_warnings(readings), *_find_checkpoint_mismatches(grants, cpu_policy, memory_policy)]
    notes += [
        f"{name}: {newer}, which will be ignored"
        for name, data in files.items()
        if (newer := _describe_unknown_fields(data))
    ]
    found = allocations(allocated) if allocated is not None else {}
    missing = tuple(name for name in (CPU_FILE, MEMORY_FILE) if name not in files)
    return Imported(grants, cpu_policy, memory_policy, found, tuple(notes), missing)


def _drop_empty_entries(grants: Grants) -> Grants:
    """Remove the entries that an export wrote only to keep the kubelet from allocating, so that those pods are admitted anew."""
    cpus: dict[str, dict[str, CPUSet]] = {}
    for uid, cpusets in grants.cpu.entries.items():
        for name, cpuset in cpusets.items():
            if cpuset:
                cpus.setdefault(uid, {})[name] = cpuset
    memory = {uid: blocks for uid, blocks in grants.memory.entries.items() if uid in cpus or any(blocks.values())}
    return Grants(replace(grants.cpu, entries=cpus), replace(grants.memory, entries=memory))


_KNOWN_FIELDS = {
    *("policyName", "defaultCpuSet", "defaultCPUSet", "machineState", "entries", "podEntries"),
    *("checksum", "data", "dataChecksum"),
}
_DAMAGED_FILE_HINT = (
    "nothing was imported. To diagnose the file, run `pinfold checkpoint verify`. To continue without the file, "
    "set the kubelet's policies to none, rename the file, and start pinfold. The agent then recovers the "
    "allocations from the cgroups of running containers"
)


def _describe_unknown_fields(data: bytes) -> str:
    """Return a message that names the file's unknown fields, or "" if it has none."""
    try:
        members = json.loads(data)
    except ValueError, RecursionError:
        return ""
    unknown = sorted(members.keys() - _KNOWN_FIELDS) if isinstance(members, dict) else []
    return f"found unknown fields from a newer kubelet ({', '.join(map(repr, unknown[:3]))})" if unknown else ""


def _read_verified_checkpoint(name: str, data: bytes, *, accept_unverified: bool) -> Reading:
    reading = _READERS[name](data)
    if reading.verdict in (ChecksumResult.DAMAGED, ChecksumResult.UNREADABLE):
        newer = _describe_unknown_fields(data)
        text = f"{name}{f' (version {reading.version})' if reading.version else ''}: {reading.verdict}: {reading.why}"
        raise CheckpointError(
            f"{text}; {newer}" if newer else text,
            hint="upgrade pinfold to a version that supports this kubelet's checkpoints"
            if newer
            else _DAMAGED_FILE_HINT,
        )
    if reading.verdict is ChecksumResult.UNVERIFIED and not accept_unverified:
        raise CheckpointError(
            f"{name}: has no checksum", hint="inspect it with `pinfold checkpoint show`, then pass --accept-unverified"
        )
    return reading


def _collect_file_warnings(checkpoints: Mapping[str, Reading]) -> Iterator[str]:
    for name, reading in checkpoints.items():
        if reading.verdict is ChecksumResult.UNVERIFIED:
            yield f"{name}: imported without a checksum"
        if reading.inline_differs:
            yield f"{name}: the legacy top-level fields differ from the `data` field; using `data`"


def _find_checkpoint_mismatches(grants: Grants, cpu_policy: str, memory_policy: str) -> Iterator[str]:
    """Yield warnings if the CPU and memory checkpoints appear to be from different times or nodes."""
    if cpu_policy != "static" or memory_policy != "Static":
        return
    cpu = {**grants.cpu.entries, **grants.cpu.pod_entries}
    memory = {**grants.memory.entries, **grants.memory.pod_entries}
    for uid in cpu:
        if uid not in memory:
            yield f"pod {uid} is allocated CPUs but no memory: one of the two files is out of date"
    for uid, sets in grants.cpu.entries.items():
        for name in sets:
            if uid in memory and uid not in grants.memory.pod_entries and name not in grants.memory.entries[uid]:
                yield f"pod {uid}, container {name} is allocated CPUs but no memory (normal for a completed init container)"


def switched_off(files: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return empty CPU and memory checkpoints whose policy is `none`, in the same format versions as `files`.

    A kubelet that still has its old policies rejects these checkpoints and fails to start, instead of reallocating
    the CPUs of running pods.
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
    """Build pod records for the kubelet's pods that have allocations.

    beside_kubelet: True if the kubelet continues to run the pods. If False, the node name suffix is removed from
        static pod names, so that each pod matches its manifest.

    Returns the records by UID, and the UIDs of static pods by "namespace/name".
    """
    records: dict[str, PodRecord] = {}
    uids: dict[str, str] = {}
    grants = imported.grants
    held = {*grants.holders, *imported.allocated}
    for pod in sorted(pods, key=lambda pod: pod.creation_timestamp):  # pods are admitted in creation order
        if pod.uid not in held:
            continue
        static = not beside_kubelet and pod.annotations.get(_SOURCE_ANNOTATION) in _STATIC_POD_SOURCES
        if static and pod.node_name:
            pod = replace(pod, name=pod.name.removesuffix(f"-{pod.node_name.lower()}"))
        pod = with_allocated_resources(pod, imported.allocated.get(pod.uid))
        source = "manifests" if static else "apiserver"
        records[pod.uid] = PodRecord(pod, PodPhase.RUNNING, source=source, first=FirstGrant.of(grants, pod.uid))
        if static:
            uids[pod.namespaced_name] = pod.uid
    return records, uids


def with_allocated_resources(pod: Pod, allocation: PodAllocation | None) -> Pod:
    """Return a copy of the pod whose requests and limits are the ones that the kubelet allocated."""
    if allocation is None:
        return pod
    containers = tuple(
        replace(each, resources=allocation.containers.get(each.name, each.resources)) for each in pod.containers
    )
    return replace(
        pod, containers=containers, resources=allocation.pod if allocation.pod is not None else pod.resources
    )
