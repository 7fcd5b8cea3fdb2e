"""Adopts running containers that are not in the state, by recovering their allocations from their cgroups.

This is needed after the state was lost, or when the agent first starts on a node with pods. The allocations of
terminated pods are released first. Then allocations are recovered from the cgroups, including the exclusive CPUs of
running pods that no pod source reports. New pods are admitted last.

CPUs and memory are adopted separately. A pod that was imported from only one of the kubelet's two checkpoints has an
allocation but no record, and gets the other resource from its cgroups.

A cpuset is accepted as an allocation if the pod requests exactly that many exclusive CPUs, none of them is reserved or
allocated, and no container of another pod may run on them. Containers that may use every CPU are ignored, because they
were started without pinning. One example is the agent's container after the kubelet's static policy is disabled.
So are those of unknown pods that have exactly the state's shared pool, which the start gate writes even if the state is outdated.
A Burstable or BestEffort pod is never adopted: a small cpuset there is a shared pool from before a change of the configuration.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from pinfold.checkpoints.repair.plan import RepairRule, RepairStep
from pinfold.model.cpuset import CPUSet, NodeMask, union, union_of
from pinfold.model.pod import Pod
from pinfold.model.state import (
    Blocks,
    CPUState,
    FirstGrant,
    Grants,
    MemoryState,
    Obligation,
    PodPhase,
    PodRecord,
    State,
)
from pinfold.pods.desired import DesiredPod
from pinfold.policies.accepted_cpus import is_met
from pinfold.policies.cpumanager.static import CPUManager
from pinfold.policies.eligibility import ExclusiveRequests, exclusive_requests, exclusive_requests_in_scope
from pinfold.policies.grants import holds, remove
from pinfold.policies.managers import Managers
from pinfold.policies.marks import with_mark
from pinfold.policies.memorymanager.static import blocks_on, fresh_machine_state
from pinfold.policies.memorymanager.tables import charged_blocks, count
from pinfold.policies.node_fit import NodeCapacity
from pinfold.policies.pods.cpu_preferences import NO_PREFERENCES, usable_threads, valid_preferences, with_granted
from pinfold.policies.topologymanager.options import TopologyScope
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Decision, DecisionKind, Observation, RejectedPod
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.reconcile.wanted_pods import with_uids


@dataclass(frozen=True, slots=True)
class EffectiveCpuset:
    """The CPUs and NUMA nodes that a container can use."""

    cpus: CPUSet  # cpuset.cpus.effective of its cgroup
    nodes: NodeMask  # cpuset.mems.effective


@dataclass(frozen=True, slots=True)
class RunningPod:
    """A pod with its running containers."""

    pod: Pod
    containers: Mapping[str, EffectiveCpuset] = frozendict()


@dataclass(frozen=True, slots=True)
class Running:
    """The running containers found in the node's cgroups."""

    # pod UID -> container -> effective cpuset; only containers with tasks
    containers: Mapping[str, Mapping[str, EffectiveCpuset]] = frozendict()
    names: Mapping[str, str] = frozendict()  # pod UID -> "namespace/name", if the cgroup records it
    not_guaranteed: frozenset[str] = frozenset()  # the UIDs of the pods below the Burstable and BestEffort cgroups


def recover(
    managers: Managers,
    node: NodeCapacity,
    state: State,
    seen: Observation,
    running: Running,
    refused: Mapping[str, RejectedPod],
    handlers: Handlers = (),
) -> tuple[State, tuple[Decision, ...]]:
    """Add the running pods that are missing from the state, and return the new state and the decisions.

    Returns the same state if nothing is added. A pod without a recoverable allocation is admitted later, like a new pod.

    seen: the inputs of this reconciliation, including the desired pods.
    refused: the pods rejected by the last reconciliation. A failed recovery is not reported again for these pods.
    """
    state = _release_idle_pods_without_cpus(managers, state, seen, running)
    state = _release_mistaken_adoptions(managers, state, seen)
    unknown = {uid for uid in running.containers if uid not in state.pods}
    if not unknown:
        return state, ()
    running = _ignore_starts_in_pool(managers, state, running)
    # a state imported without the kubelet's pod list has allocations, but no pod records
    here = {*state.pods, *state.grants.holders}
    known = [each for each in with_uids(state, seen.wanted) if each.pod.uid in here]
    before = decide(managers, node, state, replace(seen, wanted=known, fresh_uids=()), refused, handlers=handlers)
    wanted = _match_desired_to_running_pods(before.state, seen.wanted, unknown, running.names)
    pods = {uid: record.pod for uid, record in before.state.pods.items()}
    pods.update((uid, each.pod) for uid, each in wanted.items())
    # a pod that was admitted with an allocation is complete, even if a policy was enabled later
    incomplete = {uid: pod for uid, pod in pods.items() if uid in unknown or not holds(state.grants, uid)}
    everything = {
        uid: RunningPod(incomplete.get(uid, Pod(uid, uid)), containers)
        for uid, containers in running.containers.items()
    }
    grants, steps = adopt(managers, before.state.grants, everything)
    decisions = list(before.decisions)
    reported = {each.pod.uid for each in refused.values()}
    for step in steps:
        event = DecisionKind.ADOPTED if step.rule is RepairRule.ADOPTED else DecisionKind.NOT_PROVEN
        if step.pods[0] in unknown and not (event is DecisionKind.NOT_PROVEN and step.pods[0] in reported):
            decisions.append(Decision(event, pods[step.pods[0]], message=step.text))
    grants, held = _reserve_cpus_of_unlisted_pods(
        managers, grants, running, unknown - pods.keys() - running.not_guaranteed
    )
    decisions += held
    records = {
        uid: PodRecord(
            _with_observed_preferences(managers, grants, everything[uid]),
            PodPhase.RUNNING,
            seen.now_seconds,
            each.source,
            each.fingerprint,
            FirstGrant.of(grants, uid),
            each.resize,
            obligations=frozenset([Obligation.EXCLUSIVE_CPUS]),
        )
        for uid, each in wanted.items()
        if holds(grants, uid)
    }
    uids = {record.pod.namespaced_name: uid for uid, record in records.items()}
    uids.update((each.pod.namespaced_name, uid) for uid, each in wanted.items())
    completed = {
        uid: replace(record, first=FirstGrant.of(grants, uid))
        for uid, record in before.state.pods.items()
        if uid in unknown
    }
    marked = {uid: with_mark(managers, grants, record) for uid, record in (completed | records).items()}
    after = replace(
        before.state,
        grants=grants,
        pods={**before.state.pods, **marked},
        manifest_uids={**before.state.manifest_uids, **uids},
    )
    return (state if after == state else after), tuple(decisions)


def _ignore_starts_in_pool(managers: Managers, state: State, running: Running) -> Running:
    """Count the containers of unknown pods that have the state's shared pool as not pinned.

    That cpuset is no allocation, and does not show that other pods lack one: an outdated pool includes their exclusive CPUs.
    """
    containers = dict(running.containers)
    for uid in containers.keys() - state.pods.keys():
        for name, observed in running.containers[uid].items():
            if observed.cpus == state.grants.cpu.default:
                containers[uid] = {**containers[uid], name: replace(observed, cpus=managers.machine.topology.all)}
    return replace(running, containers=containers)


def _with_observed_preferences(managers: Managers, grants: Grants, running: RunningPod) -> Pod:
    """Return an adopted pod with its requested preferences granted, unless its cgroups show that it was pinned without them."""
    wanted, topology = valid_preferences(running.pod), managers.machine.topology
    pod, held = with_granted(running.pod, wanted), grants.cpu.held_by(running.pod.uid)
    is_kept = all(
        usable_threads(topology, pod, name, each.cpus) == each.cpus
        for name, each in running.containers.items()
        if each.cpus <= held
    )
    return (
        pod if held and is_kept and is_met(managers.machine, pod, wanted, held) else with_granted(pod, NO_PREFERENCES)
    )


def select_complete_records(
    managers: Managers, grants: Grants, records: Mapping[str, PodRecord]
) -> dict[str, PodRecord]:
    """Return the records of the imported pods that have both the exclusive CPUs and the pinned memory that they request.

    The other pods must be saved without a record, so that `recover` reads what they lack from their cgroups.
    """
    return {
        uid: record
        for uid, record in records.items()
        if not _lacks_cpus(managers, grants, record.pod) and not _lacks_memory(managers, grants, record.pod)
    }


def _lacks_cpus(managers: Managers, grants: Grants, pod: Pod) -> bool:
    asked = exclusive_requests_in_scope(managers, pod)
    return managers.cpu is not None and bool(asked.cpus or asked.pod_cpus) and not grants.cpu.held_by(pod.uid)


def _lacks_memory(managers: Managers, grants: Grants, pod: Pod) -> bool:
    asked = exclusive_requests_in_scope(managers, pod)
    is_eligible = managers.memory is not None and bool(asked.memory or asked.pod_memory)
    return is_eligible and not charged_blocks(grants.memory, pod.uid)


def _release_idle_pods_without_cpus(managers: Managers, state: State, seen: Observation, running: Running) -> State:
    """Release the memory of each imported pod whose CPUs are unknown and whose containers are not running.

    Such a pod has no cgroup to read its CPUs from. It is admitted like a new pod, instead of staying in the shared pool.
    """
    grants = state.grants
    for each in with_uids(state, seen.wanted) if seen.cgroups_seen else ():
        uid = each.pod.uid
        is_idle = uid not in state.pods and uid not in running.containers and not each.running
        if is_idle and holds(grants, uid) and _lacks_cpus(managers, grants, each.pod):
            grants = remove(managers, grants, uid)
    return state if grants is state.grants else replace(state, grants=grants)


def _release_mistaken_adoptions(managers: Managers, state: State, seen: Observation) -> State:
    """Release the CPUs that were withheld for an unlisted pod, if a source now shows that it requests no exclusive CPUs."""
    grants = state.grants
    for each in seen.wanted:
        pod = each.pod
        is_withheld = pod.uid not in state.pods and grants.cpu.held_by(pod.uid)
        # a kubelet with other feature gates may have pinned a pod with pod-level resources
        if is_withheld and pod.resources is None and not exclusive_requests(pod, managers.gates).cpus:
            grants = remove(managers, grants, pod.uid)
    return state if grants is state.grants else replace(state, grants=grants)


def _match_desired_to_running_pods(
    state: State, desired_pods: Iterable[DesiredPod], unknown_uids: Iterable[str], names_by_uid: Mapping[str, str]
) -> dict[str, DesiredPod]:
    """Match the desired pods to running pods that are missing from the state, and return them by UID.

    A pod whose manifest has no UID is matched by the name recorded on its cgroup, or by an import.
    """
    uids = {**state.manifest_uids, **{name: uid for uid, name in names_by_uid.items() if uid in unknown_uids}}
    found: dict[str, DesiredPod] = {}
    for each in desired_pods:
        uid = each.pod.uid or uids.get(each.pod.namespaced_name, "")
        if uid in unknown_uids and uid not in state.pods and not each.terminal:
            found.setdefault(uid, replace(each, pod=replace(each.pod, uid=uid)))
    return found


def _reserve_cpus_of_unlisted_pods(
    managers: Managers, grants: Grants, running: Running, unlisted_uids: Iterable[str]
) -> tuple[Grants, list[Decision]]:
    """Remove from the shared pool the exclusive CPUs of running pods that no pod source reports.

    A container's cpuset counts as exclusive if it is smaller than the shared pool, has no reserved CPUs, and is not used by
    another pod. The CPUs are released when the pod's last task exits.
    """
    decisions: list[Decision] = []
    if managers.cpu is None:
        return grants, decisions

    def count_cpus(uid: str) -> tuple[int, str]:
        return len(union(seen.cpus for seen in running.containers[uid].values())), uid

    # Without reserved CPUs in it, the shared pool can look exclusive too. The largest cpuset is most likely to be the pool.
    for uid in sorted((uid for uid in unlisted_uids if not grants.cpu.held_by(uid)), key=count_cpus):
        cpu = grants.cpu
        others = _cpus_of_pinned_containers(
            managers, (each for other, each in running.containers.items() if other != uid)
        )
        free = (managers.cpu.unallocated_cpus(cpu) & managers.cpu.allocatable) - others
        seen = sorted(running.containers[uid].items())
        sets = {name: each.cpus for name, each in seen if each.cpus and each.cpus <= free}
        if cpu.default <= union(sets.values()):
            pool = max(sets.values(), key=len, default=None)
            sets = {name: cpus for name, cpus in sets.items() if cpus != pool}
        if not (mine := union(sets.values())):
            continue
        grants = Grants(CPUState(cpu.default - mine, {**cpu.entries, uid: sets}, cpu.pod_entries), grants.memory)
        text = f"no pod source reports this pod, but it is running on exclusive CPUs {mine}; it keeps them until it terminates"
        decisions.append(Decision(DecisionKind.ADOPTED, Pod(uid, uid), message=text))
    return grants, decisions


def adopt(
    managers: Managers, grants: Grants, running: Mapping[str, RunningPod]
) -> tuple[Grants, tuple[RepairStep, ...]]:
    """Add the allocations recovered from the pods' cgroups, and return all allocations and the repair steps.

    A pod keeps the CPUs or the memory that it already has; only the other resource is recovered. If a pod requests
    exclusive CPUs but its cgroups have none, it stays in the shared pool, and a repair step reports this.

    running: the node's running pods with their visible containers, by pod UID.
    """
    steps: list[RepairStep] = []
    for uid, each in running.items():
        asked = exclusive_requests(each.pod, managers.gates)
        pod_level = asked.pod_level and managers.effective_scope is TopologyScope.POD
        had_cpus = grants.cpu.held_by(uid)
        cpus: dict[str, CPUSet] = {}
        pod_cpus = CPUSet()
        # while a pod was unlisted, its pod-level CPUs were recorded only by container
        if (asked.cpus or asked.pod_cpus) and (uid not in grants.cpu.pod_entries if pod_level else not had_cpus):
            others = _cpus_of_pinned_containers(
                managers, (pod.containers for other, pod in running.items() if other != uid)
            )
            cpus, pod_cpus = _recover_cpu_allocation(managers.cpu, grants.cpu, asked, each, others, pod_level=pod_level)
        blocks: dict[str, Blocks] = {}
        pod_blocks: Blocks = ()
        if not charged_blocks(grants.memory, uid):
            blocks, pod_blocks = _recover_memory_allocation(managers, asked, each, pod_level=pod_level)
        if cpus or pod_cpus or blocks or pod_blocks:
            grants = _add_allocation(
                managers, grants, uid, CPUState(CPUSet(), {uid: cpus}, {uid: pod_cpus}), blocks, pod_blocks
            )
            what = f"exclusive CPUs {pod_cpus or union(cpus.values())}" if cpus or pod_cpus else "pinned memory"
            text = f"pod {each.pod.namespaced_name} has {what}; the allocation was recovered from its cgroups"
            steps.append(RepairStep(RepairRule.ADOPTED, True, text, (uid,), pod_cpus or union(cpus.values())))
        if managers.cpu is not None and (asked.cpus or asked.pod_cpus) and not (had_cpus or cpus or pod_cpus):
            text = (
                f"pod {each.pod.namespaced_name} requests exclusive CPUs, but none could be recovered from its cgroups"
            )
            steps.append(RepairStep(RepairRule.NOT_PROVEN, True, text, (uid,)))
    return grants, tuple(steps)


def _cpus_of_pinned_containers(managers: Managers, pods: Iterable[Mapping[str, EffectiveCpuset]]) -> CPUSet:
    """Return the CPUs used by pinned containers. Containers that may run on every CPU are ignored."""
    every = managers.machine.topology.all
    return union(seen.cpus for containers in pods for seen in containers.values() if not every <= seen.cpus)


def _recover_cpu_allocation(
    manager: CPUManager | None,
    cpu_state: CPUState,
    requests: ExclusiveRequests,
    running_pod: RunningPod,
    other_pods_cpus: CPUSet,
    *,
    pod_level: bool,
) -> tuple[dict[str, CPUSet], CPUSet]:
    """Recover a pod's exclusive CPUs from its cgroups, and return (cpusets by container, pod-level cpuset)."""
    if manager is None:
        return {}, CPUSet()
    own = cpu_state.held_by(running_pod.pod.uid)
    free = ((manager.unallocated_cpus(cpu_state) | own) & manager.allocatable) - other_pods_cpus
    wanted = valid_preferences(running_pod.pod)
    seen = {
        name: manager.topology.whole_cores_of(observed.cpus) if wanted.uses_one_thread(name) else observed.cpus
        for name, observed in running_pod.containers.items()
    }
    if wanted.one_thread and any(len(seen[name]) > count for name, count in requests.cpus.items() if name in seen):
        # it was pinned without the preference
        seen = {name: observed.cpus for name, observed in running_pod.containers.items()}
    if pod_level:
        whole = union(seen.values())
        is_proven = requests.pod_cpus and len(whole) == requests.pod_cpus and own <= whole <= free
        return (seen, whole) if is_proven else ({}, CPUSet())
    found: dict[str, CPUSet] = {}
    for name, size in requests.cpus.items():
        cpus = seen.get(name, CPUSet())
        kin = union(other for container, other in seen.items() if container != name)
        if len(cpus) == size and cpus <= free and not cpus & kin:
            found[name] = cpus
    return found, CPUSet()


def _recover_memory_allocation(
    managers: Managers, requests: ExclusiveRequests, running_pod: RunningPod, *, pod_level: bool
) -> tuple[dict[str, Blocks], Blocks]:
    """Return the memory recovered from a pod's cgroups: the blocks by container, and the pod-level blocks.

    Memory is recovered only for containers bound to a subset of the NUMA nodes with memory, or if only one has any.
    """
    if managers.memory is None:
        return {}, ()
    every = managers.machine.nodes_with_memory  # what the kernel shows for a container that is not bound
    found: dict[str, Blocks] = {}
    for name, request in requests.memory.items():
        nodes = running_pod.containers[name].nodes & every if name in running_pod.containers else 0
        if _is_pinned_to_numa_nodes(nodes, every):
            found[name] = blocks_on(nodes, request)
    if not pod_level:
        return found, ()
    whole = union_of(observed.nodes & every for observed in running_pod.containers.values())
    if not requests.pod_memory or not _is_pinned_to_numa_nodes(whole, every):
        return {}, ()
    return found, blocks_on(whole, requests.pod_memory)


def _is_pinned_to_numa_nodes(nodes: NodeMask, all_nodes: NodeMask) -> bool:
    return nodes != 0 and (nodes != all_nodes or all_nodes.bit_count() == 1)


def _add_allocation(
    managers: Managers,
    grants: Grants,
    uid: str,
    recovered_cpus: CPUState,
    blocks: Mapping[str, Blocks],
    pod_blocks: Blocks,
) -> Grants:
    cpu, memory = grants.cpu, grants.memory
    sets, pod_cpus = recovered_cpus.entries[uid], recovered_cpus.pod_entries[uid]
    cpu = CPUState(
        cpu.default - recovered_cpus.held_by(uid),
        {**cpu.entries, uid: sets} if sets else cpu.entries,
        {**cpu.pod_entries, uid: pod_cpus} if pod_cpus else cpu.pod_entries,
    )
    if (blocks or pod_blocks) and managers.memory is not None:
        memory = MemoryState(
            memory.machine,
            {**memory.entries, uid: dict(blocks)} if blocks else memory.entries,
            {**memory.pod_entries, uid: pod_blocks} if pod_blocks else memory.pod_entries,
        )
        memory = replace(memory, machine=count(fresh_machine_state(managers.memory), memory).machine)
    return Grants(cpu, memory)
