"""Deprecated functions and classes, kept for backward compatibility. Only the `agent.moved` package imports them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from dataclasses import replace
from typing import NamedTuple

from agent.formats.parsing.fields import Field, T
from agent.model.cpuset import CPUSet, union
from agent.model.machine import CPUTopology, Machine
from agent.model.pod import Pod
from agent.model.queue import ClusterNode, Queue, QueueShares, ResourceQuantities
from agent.model.state import CPUState, Grants, PodPhase, PodProblem, PodRecord, ResizeState, Shortfall, State
from agent.model.versions import FULL_PCPUS_ONLY
from agent.policy.admission.sharing import SharedPoolCause, find_sharing_reasons
from agent.policy.cpumanager.assignment import PickOptions, _select_cpus_across_numa_nodes, _select_packed_cpus
from agent.policy.cpumanager.static import CPUManager
from agent.policy.differences import RESIZE_REASONS, Reason
from agent.policy.go_text import parse_bool
from agent.policy.managers import ManagerConfig, Managers, start
from agent.policy.marks import RESIZE_PREFIX, SIZE_REASONS
from agent.policy.pods.requests import SizingOptions
from agent.policy.reconcile.beside_kubelet import PAUSED_MESSAGE, RESIZE_SHORT, describe_obstacle
from agent.policy.reconcile.observation import DesiredPod
from agent.policy.repair.apply import plan_repair
from agent.policy.repair.cpus import CPURepair, check_cpus
from agent.policy.repair.plan import Change, Holders
from agent.policy.resize.pinned import PinnedResizeRefusal
from agent.queues.accounting.ledger import Reservation, Reserved
from agent.queues.rules.charge import ChargeOptions, PodCharge, quantities_of
from agent.queues.rules.options import Profile, QueueOptions
from agent.queues.rules.quantities import summed
from agent.queues.rules.resize_admission import CPUMemory
from agent.queues.rules.tree import ancestry
from agent.queues.rules.workloads import Directory
from agent.queues.scheduler.jobs import Job, Member, _build_job_pod, jobs_of_members, members_of
from agent.queues.scheduler.reclaim_search import ReclaimProposal, candidates, search_reclaim, victim_order
from agent.queues.scheduler.room import WHOLE, Room
from agent.queues.scheduler.turns import Work
from agent.replay import runner

EFFECTIVE = SizingOptions(use_status_resources=True, in_place_pod_level_resources=True)
WAITING_MARKS = frozenset(map(str, Reason)) - {*SIZE_REASONS, Reason.MISALIGNED}
# former limits of the pod decoder, which the API server does not have
MAX_CONTAINERS, MAX_METADATA, MAX_ANNOTATION, MAX_TEXT, MAX_RESOURCES = 500, 5000, 256 * 1024, 4096, 64
REPLAY_MODULES: Mapping[str, str] = {kind: f"agent.replay.{kind}" for kind in runner._FUNCTIONS}


class Hold(NamedTuple):
    """The quota reserved for one pod's resize in a queue. Negative amounts release a reservation."""

    queue: str
    preemptible: bool
    cpu_millis: int
    memory_bytes: int

    def __neg__(self) -> Hold:
        return Hold(self.queue, self.preemptible, -self.cpu_millis, -self.memory_bytes)


def _hold(self: Reservation) -> Hold:
    return Hold(self.queue, self.preemptible, *self.held)


reservation_hold = property(_hold)


def reserved_plus(self: Reserved, holds: Iterable[Hold]) -> Reserved:
    def reservations(holds: Iterable[Hold]) -> list[Reservation]:
        nothing = CPUMemory(0, 0)  # negative amounts count as zero
        return [Reservation("", each.queue, each.preemptible, CPUMemory(*each[2:]), nothing, 0.0) for each in holds]

    holds = list(holds)
    return self.changed(reservations(-each for each in holds), reservations(holds))


def queue_path(name: str, queues: Mapping[str, Queue]) -> list[str]:
    return [queue.name for queue in ancestry(queues, name)]


def checked_queues(name: str, directory: Directory) -> list[Queue]:
    return [queue for queue in ancestry(directory.queues, name) if queue.has_resources]


class Fields:
    """Typed access by name to the fields of a JSON object in one of pinfold's files."""

    def __init__(self, value: object, path: str) -> None:
        self._field = Field(value, path)
        self.path = path
        if not isinstance(value, dict):
            raise self._field.error("must be an object")

    def __getitem__(self, name: str) -> Field:
        return self._field[name]

    def __contains__(self, name: str) -> bool:
        return name in self._field

    has = __contains__

    def get(self, name: str) -> Field:
        return self._field.get(name)

    def only(self, known: Set[str]) -> None:
        self._field.only(known)

    def text(self, name: str) -> str:
        return self[name].text()

    def integer(self, name: str, low: int = 0) -> int:
        return self[name].count(low)

    def seconds(self, name: str) -> float:
        return self[name].number()

    def boolean(self, name: str) -> bool:
        return bool(self[name].boolean())

    def items(self, name: str) -> Iterator[tuple[object, str]]:
        return ((each.value, each.path) for each in self[name].elements())

    def mapping(self, name: str, decode: Callable[[object, str], T]) -> dict[str, T]:
        return self[name].mapping(decode)

    def value(self, name: str, decode: Callable[[object, str], T]) -> T:
        if name not in self:
            raise self.get(name).error("is missing")
        return self.get(name).decoded(decode)

    def maybe(self, name: str, decode: Callable[[object, str], T]) -> T | None:
        return self.value(name, decode) if name in self else None


class ManifestPod(DesiredPod):
    """A pod from a manifest file, with its line number and fingerprint."""

    def __init__(self, pod: Pod, line: int, fingerprint: str) -> None:
        super().__init__(pod, fingerprint=fingerprint, line=line)


def pins_stay(record: PodRecord, refusal: PinnedResizeRefusal, lacks: tuple[Shortfall, ...]) -> PodRecord:
    obstacle = describe_obstacle(refusal, lacks)
    return replace(record, degraded=PodProblem(str(obstacle.reason), RESIZE_PREFIX + obstacle.text))


def pins_wait(record: PodRecord) -> PodRecord:
    return replace(record, degraded=PodProblem(RESIZE_SHORT, RESIZE_PREFIX + PAUSED_MESSAGE))


def pins_follow(record: PodRecord) -> PodRecord:
    return replace(record, degraded=None) if record.degraded_reason in RESIZE_REASONS else record


def repair_cpus(
    manager: CPUManager | None,
    cpu: CPUState,
    change: Change,
    holders: Holders,
    min_shared_cpus: int,
    isolated: CPUSet | None = None,
) -> CPURepair:
    if manager is None:
        return check_cpus(None, cpu, change, holders, CPUSet())
    machine = Machine(manager.topology, {}, {}, isolated=isolated or CPUSet())
    managers = replace(start(machine, ManagerConfig()), cpu=manager, min_shared_cpus=min_shared_cpus)
    plan = plan_repair(managers, Grants(cpu), holders.records, change)
    steps = check_cpus(manager, cpu, change, holders, machine.isolated).steps
    return CPURepair(steps, plan.safe.cpu, plan.whole.cpu, plan.marks, plan.marks_after)


def after_resize(record: PodRecord) -> PodRecord:
    if record.resize.state not in (ResizeState.DEFERRED, ResizeState.INFEASIBLE):
        return pins_follow(record)
    text = f"the kubelet resized it, its pins stay: {record.resize.message}"
    return replace(record, degraded=PodProblem(RESIZE_SHORT, text))


def cluster_total(nodes: Iterable[ClusterNode]) -> ResourceQuantities:
    """Return the total allocatable resources of the nodes, including nodes that are not ready."""
    return summed(quantities_of(node.allocatable) for node in nodes)


def cluster_allocatable(allocatable: Mapping[str, ResourceQuantities]) -> ResourceQuantities:
    """Return the total allocatable resources of all nodes, summed in name order."""
    return summed(allocatable[name] for name in sorted(allocatable))


def pick_packed(
    topology: CPUTopology,
    free: int,
    need: int,
    *,
    spread_cores: bool = False,
    distribute_across_cores: bool = False,
    prefer_uncore: bool,
) -> int:
    return _select_packed_cpus(
        topology, free, need, PickOptions(False, spread_cores or distribute_across_cores, prefer_uncore)
    )


def pick_distributed(
    topology: CPUTopology,
    free: int,
    need: int,
    *,
    group_size: int,
    spread_cores: bool = False,
    distribute_across_cores: bool = False,
    min_numa_nodes: int,
) -> int:
    options = PickOptions(True, spread_cores or distribute_across_cores, cpu_group_size=group_size)
    return _select_cpus_across_numa_nodes(topology, free, need, options, min_numa_nodes)


def jobs_of(
    pods: Iterable[Pod], directory: Directory, options: ChargeOptions, profile: Profile = Profile.V0_18
) -> list[Job]:
    """Return the jobs of the pending and running pods, sorted by name. Terminated pods are skipped."""
    return jobs_of_members(members_of(pods, directory, options), directory, options, profile)


def jobs_from(members: Mapping[str, list[PodCharge]], min_members: Mapping[str, int]) -> list[Job]:
    """Build jobs from the quota usage records of their pods.

    members: the pods of each job, sorted by name.
    min_members: the minimum size of each job; 1 by default.
    """
    found = []
    for name, charges in sorted(members.items()):
        pods = [_build_job_pod(Member(charge, WHOLE), None) for charge in charges]
        job = Job(name, charges[0].queue, charges[0].preemptible, min_member=min_members.get(name, 1))
        found.append(job.with_pods(pods))
    return found


def propose(
    job: Job,
    jobs: Iterable[Job],
    shares: QueueShares,
    total: ResourceQuantities,
    free: ResourceQuantities,
    options: QueueOptions,
) -> ReclaimProposal:
    """Propose victims for a pending job, treating the cluster as a single node.

    free: the resources that are not allocated to any queue.
    """
    works = [Work(each) for each in jobs if each.name != job.name]
    order = victim_order(works, shares, total, options)
    found = search_reclaim(Work(job), order, shares, Room.whole(free, options.profile.tolerance), options)
    return replace(found, candidates=candidates(works, shares, found.reclaimer, options))


def why_not_pinned(managers: Managers, grants: Grants, record: PodRecord) -> str:
    """Return why a running pod has no exclusive CPUs, if recreating the pod would fix that. Otherwise, return ""."""
    if record.unplaced is not None or record.degraded is not None or record.phase is PodPhase.TERMINAL:
        return ""
    reasons = find_sharing_reasons(record.pod, managers, (record, grants)).values()
    return next((str(each) for each in reasons if each.cause is SharedPoolCause.ADMITTED_EARLIER), "")


def ended_by_whole_cores(state: State, topology: CPUTopology) -> Iterator[str]:
    """Yield the running pods that a kubelet with `full-pcpus-only` terminates at startup with SMTAlignmentError.

    At startup, the kubelet (observed with 1.34) admits each running pod as if it were new. A container passes only if
    it requests a whole number of cores, and that many CPUs are free in addition to those that it already has.
    """
    if not parse_bool(state.policy.cpu_options.get(FULL_PCPUS_ONLY, "false")):
        return
    reserved = union(core for core in map(CPUSet, topology.core_masks.values()) if core & state.policy.reserved_cpus)
    free = len(state.grants.cpu.default - reserved)
    for uid, sets in state.grants.cpu.entries.items():
        if any(len(cpus) % topology.cpus_per_core or len(cpus) > free for cpus in sets.values()):
            yield state.pods[uid].pod.namespaced_name if uid in state.pods else uid
