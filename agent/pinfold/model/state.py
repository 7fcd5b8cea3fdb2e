"""The node's allocation state: the input and output of every decision, and the content of the state file.

`Grants` has the resource managers' allocations, as in the kubelet's `cpu_manager_state` and `memory_manager_state`.
`State` adds everything else that must survive a restart. `pinfold.checkpoints.formats` encodes both.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import chain
from typing import Self

from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet, NodeMask, union, union_of
from pinfold.model.derived import without_keys
from pinfold.model.pod import Pod


@dataclass(frozen=True, slots=True)
class CPUState:
    """The CPU manager's state: the shared pool and the exclusive allocations.

    For a container in a pod shared pool, `entries` holds the CPUs of that pool, as the kubelet's checkpoint does
    (KEP-5526).
    """

    default: CPUSet = field(default_factory=CPUSet)  # the shared pool (`defaultCpuSet`)
    entries: Mapping[str, Mapping[str, CPUSet]] = frozendict()  # pod UID -> container -> set
    pod_entries: Mapping[str, CPUSet] = frozendict()  # pod UID -> pod-level CPUs

    @property
    def held(self) -> CPUSet:
        """All CPUs that are allocated to any pod, at container or pod level."""
        granted = (*entries.values() for entries in self.entries.values())
        return union((*granted, *self.pod_entries.values()))

    def held_by(self, uid: str) -> CPUSet:
        """Return all CPUs that are allocated to this pod, at container or pod level."""
        return union((*self.entries.get(uid, {}).values(), self.pod_entries.get(uid, CPUSet())))


@dataclass(frozen=True, slots=True)
class MemoryTable:
    """The accounting of one memory type on one NUMA node, in bytes.

    total - system_reserved - hugepages = allocatable = reserved + free
    """

    total: int
    system_reserved: int
    allocatable: int
    reserved: int
    free: int


@dataclass(frozen=True, slots=True)
class NUMANodeState:
    """One NUMA node of the memory manager's machine state."""

    assignments: int  # the number of blocks on this node, including zero-sized ones
    cells: NodeMask  # the NUMA group of this node, including itself; a single bit if it is ungrouped
    memory: Mapping[str, MemoryTable]  # resource type -> table


@dataclass(frozen=True, slots=True)
class MemoryBlock:
    """A memory allocation of a container or pod: `size` bytes of resource `type` across the NUMA nodes in `nodes`."""

    type: str
    size: int
    nodes: NodeMask


type Blocks = tuple[MemoryBlock, ...]


def nodes_of(blocks: Blocks) -> NodeMask:
    """Return the mask of all NUMA nodes that these memory blocks use."""
    return union_of(block.nodes for block in blocks)


@dataclass(frozen=True, slots=True)
class MemoryState:
    """The memory manager's state: the per-NUMA-node memory tables and the allocated blocks."""

    # NUMA id -> its tables (empty with memory policy None)
    machine: Mapping[int, NUMANodeState] = frozendict()
    entries: Mapping[str, Mapping[str, Blocks]] = frozendict()  # pod UID -> container -> blocks
    pod_entries: Mapping[str, Blocks] = frozendict()


@dataclass(frozen=True, slots=True)
class Grants:
    """The CPU and memory allocations of all pods: the input and output of an admission decision."""

    cpu: CPUState = field(default_factory=CPUState)
    memory: MemoryState = field(default_factory=MemoryState)

    @property
    def allocation_maps(self) -> tuple[Mapping[str, object], ...]:
        """The four allocation mappings, each keyed by pod UID: container CPUs, pod CPUs, container memory and pod memory."""
        return self.cpu.entries, self.cpu.pod_entries, self.memory.entries, self.memory.pod_entries

    @property
    def holders(self) -> tuple[str, ...]:
        """The distinct UIDs of the pods that have an allocation."""
        return tuple(dict.fromkeys(chain(*self.allocation_maps)))


class EpochError(BadInputError):
    """A string that is not a valid epoch."""

    hint = "an epoch is 12 hex digits, a dash and 16 hex digits, as the agent prints it"


_LAST_EPOCH = (1 << 48) - 1  # the largest value of 12 hex digits
_EPOCH = re.compile(r"([0-9a-f]{12})-([0-9a-f]{16})", re.ASCII)


@dataclass(frozen=True, slots=True, order=True)
class Epoch:
    """An ID for a period in which the state's generation counter increases without being reset.

    A new epoch begins at the first start, and whenever the agent cannot use its latest state file. Later epochs sort
    after earlier ones, also as strings, so clients can order states by (epoch, generation).
    """

    number: int  # greater than that of every earlier epoch
    nonce: str  # random, so that two epochs started from the same old file differ

    @classmethod
    def after(cls, previous: Epoch | None, *, now_millis: int, nonce: str) -> Self:
        """Return a new epoch that sorts after `previous`.

        now_millis: the Unix time in milliseconds. Using the time keeps epochs ordered even if the previous one is lost.
        nonce: 16 random hex digits.
        """
        return cls(min(max(now_millis, previous.number + 1 if previous else 0), _LAST_EPOCH), nonce)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse the string form of an epoch. Raises EpochError if it is invalid."""
        match = _EPOCH.fullmatch(text)
        if match is None:
            raise EpochError(f"invalid epoch {text!r}")
        return cls(int(match[1], 16), match[2])

    def __str__(self) -> str:
        return f"{self.number:012x}-{self.nonce}"


class PodPhase(StrEnum):
    """A pod's lifecycle phase, from admission until its allocation is released. A deleted pod has no record."""

    ADMITTED = "admitted"  # allocated, but no container has been seen yet
    RUNNING = "running"
    TERMINATING = "terminating"  # being deleted; keeps its allocation
    TERMINAL = "terminal"  # all containers have exited permanently, but the source still lists the pod


class ResizeState(StrEnum):
    """The state of an in-place resize (KEP-1287). DEFERRED and INFEASIBLE are the reasons of PodResizePending."""

    NONE = "none"
    PENDING = "pending"
    DEFERRED = "deferred"
    INFEASIBLE = "infeasible"
    IN_PROGRESS = "in-progress"
    ERROR = "error"


@dataclass(frozen=True, slots=True)
class Shortfall:
    """The additional amount of a resource that must become free before a resize can proceed."""

    resource: str
    amount: int  # millicores for cpu, otherwise bytes
    nodes: NodeMask = 0  # the NUMA nodes on which it must be free; 0 means any


@dataclass(frozen=True, slots=True)
class Resize:
    """A pod's resize state. Desired and actual resources are stored only if they differ from the allocated resources.

    A pod can have two resizes at once: one pending (PENDING, DEFERRED or INFEASIBLE) and one in progress.
    """

    state: ResizeState = ResizeState.NONE  # of the pending resize if there is one, otherwise of the allocated one
    # reason, message, shortfall: why the resize is pending; `reason` is one word for Events and metrics (`OutOfcpu`)
    reason: str = ""
    message: str = ""
    desired: Pod | None = None  # the pod with its desired resources; None if they equal the allocated ones
    since_seconds: float = 0.0  # the Unix time since which it is pending; determines the retry order
    # the pod with the largest resources that may be applied; None if equal to the allocated ones
    actual: Pod | None = None
    error: str = ""  # why applying the resize fails
    # the spec generation for Events, counted like an API server: 1 at admission, and one more for each request
    generation: int = 1
    shortfall: tuple[Shortfall, ...] = ()


@dataclass(frozen=True, slots=True)
class Affinity:
    """The merged topology hint that the topology manager chose for a container or pod."""

    nodes: NodeMask | None  # None means any node, which is not the same as an empty mask
    preferred: bool


@dataclass(frozen=True, slots=True)
class PodProblem:
    """A problem with a pod, as shown to users: a CamelCase `reason` and a one-sentence `message`."""

    reason: str
    message: str


class Obligation(StrEnum):
    """Something that the node owes a pod, and that a damaged allocation no longer shows (`pinfold.policies.differences`)."""

    EXCLUSIVE_CPUS = "exclusive-cpus"  # the static CPU policy applies to the pod
    WHOLE_CORES = "whole-cores"  # `full-pcpus-only` applies to it
    RESIZE = "resize"  # its kubelet has granted a size that its allocation has not reached yet
    ALIGNMENT = "alignment"  # it is misaligned, and waits for a repair
    REALLOCATION = "reallocation"  # a reboot has changed its hardware, so it may move without a repair


def _update_original_cpus(original: CPUSet, current: CPUSet) -> CPUSet:
    return original if original and original <= current else current


def _update_original_memory(original: Blocks, current: Blocks) -> Blocks:
    sizes = {block.type: block.size for block in current}
    return original if all(sizes.get(block.type, 0) >= block.size for block in original) else current


@dataclass(frozen=True, slots=True)
class FirstGrant:
    """The CPUs and memory that a pod was allocated when it was first admitted (the "original" sets of KEP-5554).

    A decrease prefers them. `PodRecord.starts` has what a running program knows.
    """

    # cpus, memory: by container
    cpus: Mapping[str, CPUSet] = frozendict()
    memory: Mapping[str, Blocks] = frozendict()
    # pod_cpus, pod_memory: the pod-level allocation, or None if there is none
    pod_cpus: CPUSet | None = None
    pod_memory: Blocks | None = None

    @classmethod
    def of(cls, grants: Grants, uid: str) -> Self:
        """Return a FirstGrant that records the pod's current CPUs and memory."""
        return cls(
            grants.cpu.entries.get(uid, {}),
            grants.memory.entries.get(uid, {}),
            grants.cpu.pod_entries.get(uid),
            grants.memory.pod_entries.get(uid),
        )

    @property
    def is_unpinned(self) -> bool:
        """Whether a resize or a repair has moved a container from exclusive CPUs to the shared pool."""
        return not all(self.cpus.values())

    def within(self, grants: Grants, uid: str) -> FirstGrant:
        """Return the pod's original allocation, updated to exclude CPUs and memory that the pod no longer has.

        An original cpuset or memory allocation that is no longer intact is replaced by the current one from `grants`.
        An empty cpuset remains for a container or pod that has moved to the shared pool.
        """
        now = FirstGrant.of(grants, uid)
        original, pod_cpus = {**now.cpus, **self.cpus}, now.pod_cpus if self.pod_cpus is None else self.pod_cpus
        return FirstGrant(
            {name: _update_original_cpus(cpus, now.cpus.get(name, CPUSet())) for name, cpus in original.items()},
            {name: _update_original_memory(blocks, now.memory.get(name, ())) for name, blocks in self.memory.items()},
            None if pod_cpus is None else _update_original_cpus(pod_cpus, now.pod_cpus or CPUSet()),
            None if self.pod_memory is None else _update_original_memory(self.pod_memory, now.pod_memory or ()),
        )


@dataclass(frozen=True, slots=True)
class ContainerStart:
    """The cpuset with which a running container has started. Programs remember it, and request it again in new threads."""

    cpus: CPUSet
    instance: str  # the runtime's container ID; for `pinfold exec` and `pinfold pin`, the ID of the first process


@dataclass(frozen=True, slots=True)
class StartCPUs:
    """For a decision on one pod: sets of CPUs, of each of which a running container should keep one."""

    own: Mapping[str, CPUSet] = frozendict()  # of the pod's containers, by name
    shared: tuple[CPUSet, ...] = ()  # of other pods' containers in the shared pool, smallest set first
    kept: CPUSet = field(default_factory=CPUSet)  # during one attempt: those of `own` that a decrease must not release

    def __bool__(self) -> bool:
        return bool(self.own or self.shared)


@dataclass(frozen=True, slots=True)
class PodRecord:
    """The state that the agent persists for one admitted pod. The functions named here are in `pinfold.reconcile`."""

    # with its allocated resources; only an accepted resize changes them, and no request that waits or is infeasible
    pod: Pod
    # follows the pod's source (`follow_known`); a container's start also ends ADMITTED (`start_container`)
    phase: PodPhase = PodPhase.ADMITTED
    admitted_seconds: float = 0.0  # Unix time of the first admission; never changes
    source: str = ""  # the pod source that reports when the pod is deleted; another takes over if it is unreachable
    fingerprint: str = ""  # the manifest's hash, excluding cpu and memory; "" for other sources
    first: FirstGrant = field(default_factory=FirstGrant)  # set with each new allocation; a loss narrows it
    resize: Resize = field(default_factory=Resize)  # a copy of the kubelet's status, or `try_resizes` decides it
    # container name -> stored topology hint; the key "" has the pod's hint in pod scope
    affinities: Mapping[str, Affinity] = frozendict()
    unplaced: PodProblem | None = None  # set if it requested an exclusive allocation but runs in the shared pool
    degraded: PodProblem | None = None  # set if its allocation is not what it should be (`pinfold.policies.marks`)
    obligations: frozenset[Obligation] = frozenset()  # `pinfold.policies.marks` removes those that are met
    # The sizes in `pod` have changed since its admission. Only `Reconciliation.put` sets this, and nothing clears it.
    was_resized: bool = False
    # It was deleted by force and still runs, but another pod has needed its allocation or its name. It then has no allocation,
    # is TERMINATING, and has a name that no API server knows. Only `decide` sets this, and nothing clears it.
    is_force_deleted: bool = False
    starts: Mapping[str, ContainerStart] = frozendict()  # of the running containers (`record_starts`)

    @property
    def degraded_reason(self) -> str:
        """The reason of `degraded`, or ""."""
        return "" if self.degraded is None else self.degraded.reason

    @property
    def has_never_started(self) -> bool:
        """Whether the pod is unplaced, and none of its containers has run."""
        return self.unplaced is not None and self.phase is PodPhase.ADMITTED

    @property
    def may_have_lost_cpus(self) -> bool:
        """Whether a shared container may have had exclusive CPUs before, and so may still lack its CFS quota.

        An unplaced pod may have been pinned by the kubelet, or under a state that is lost.
        """
        return self.first.is_unpinned or self.unplaced is not None


@dataclass(frozen=True, slots=True)
class PolicyInForce:
    """The configuration under which the allocations were made. The state is valid only for this configuration."""

    cpu_policy: str = "none"
    cpu_options: Mapping[str, str] = frozendict()
    # the CPUs that were online at the time, used to detect added and removed CPUs
    online: CPUSet = field(default_factory=CPUSet)
    reserved_cpus: CPUSet = field(default_factory=CPUSet)
    memory_policy: str = "None"
    reserved_memory: Mapping[int, Mapping[str, int]] = frozendict()  # NUMA id -> resource -> bytes
    topology_policy: str = "none"
    topology_scope: str = "container"
    topology_options: Mapping[str, str] = frozendict()


@dataclass(frozen=True, slots=True)
class State:
    """The state that survives a restart: the content of `pinfold_state`."""

    epoch: Epoch
    generation: int = 0  # incremented for each saved decision; (epoch, generation) orders all states of a node
    boot_id: str = ""  # the kernel's boot ID when the state was written
    policy: PolicyInForce = field(default_factory=PolicyInForce)
    grants: Grants = field(default_factory=Grants)
    # by UID, in admission order, which is also the order of re-admission
    pods: Mapping[str, PodRecord] = frozendict()
    # "namespace/name" -> the UID generated for that manifest
    manifest_uids: Mapping[str, str] = frozendict()

    @property
    def stamp(self) -> tuple[Epoch, int]:
        """The state's version, as an (epoch, generation) pair. The version never decreases."""
        return self.epoch, self.generation

    def without_deleted_pods(self) -> State:
        """Return the state for other programs. They do not know a force-deleted pod's name, and no queue pays for it."""
        deleted = [uid for uid, record in self.pods.items() if record.is_force_deleted]
        return replace(self, pods=without_keys(self.pods, deleted)) if deleted else self


# A node without pods, for simulations and for a missing state file. Its epoch is a placeholder, which decisions ignore.
EMPTY_STATE = State(Epoch(0, "0" * 16))
