"""Replaces some of the pods' CPUs, and keeps the others.

The cpusets grow back as in a resize, so the admission's topology hints, policy options and CPU preferences choose the new CPUs.
Each then takes the place of a removed one in all containers, which keeps the slices of a pod-level allocation, and what init
containers share with others. This needs only the allocation, so it also works for a pod without a record.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from pinfold.model.cpuset import CPUSet, NodeMask, union
from pinfold.model.derived import without_keys
from pinfold.model.devices import DeviceNodes, PodDevices
from pinfold.model.pod import CPU, CPU_PREFERENCES, MEMORY, Container, ContainerKind, Pod, ResourceRequirements
from pinfold.model.quantity import Quantity
from pinfold.model.state import CPUState, FirstGrant, Grants, MemoryState, PodRecord, State, nodes_of
from pinfold.policies.accepted_cpus import with_whole_cores
from pinfold.policies.allocation.demands import POD_SHARED_POOL, choose_slices, find_demands, serve_demands
from pinfold.policies.allocation.locality import find_followed_devices, find_gpu_nodes
from pinfold.policies.cpumanager.division import grow_like
from pinfold.policies.cpumanager.static import CPUManager, cpus_of_numa_nodes, numa_nodes_of
from pinfold.policies.differences import find_home, with_own_core_rule
from pinfold.policies.eligibility import exclusive_requests, has_slice
from pinfold.policies.grants import substitute_cpus
from pinfold.policies.managers import Managers
from pinfold.policies.pods.cpu_preferences import granted_preferences, with_granted
from pinfold.policies.resize.granted import as_best_effort, list_without_narrow_core
from pinfold.policies.resize.pinned import ResizeRejectionError, resize_freely
from pinfold.policies.start_cpus import with_start_cpus
from pinfold.policies.topologymanager.options import TopologyScope


@dataclass(frozen=True, slots=True)
class _Part:
    """A pod-level cpuset, a container's cpuset, or what an init container shares with no other container."""

    managers: Managers  # with the pod's own rule for whole cores
    pod: Pod
    name: str
    cpus: CPUSet  # before the replacement
    home: NodeMask  # where replacements belong
    may_spread: bool  # False for an init container, which can reuse the pod's other CPUs instead
    devices: PodDevices  # those of the whole pod
    followed: DeviceNodes
    slices: Mapping[str, CPUSet]  # of a pod-level cpuset, with the pod shared pool
    memory: MemoryState  # the node's, in which this part's blocks are the pod's only ones

    @property
    def manager(self) -> CPUManager:
        assert self.managers.cpu is not None
        return self.managers.cpu

    def held(self, cpu: CPUState) -> CPUSet:
        return cpu.entries.get(self.pod.uid, {}).get(self.name, CPUSet())


def replace_cpus(
    managers: Managers,
    state: State,
    removed: Mapping[str, CPUSet],
    devices: Mapping[str, PodDevices | None],
    *,
    may_spread: bool,
) -> State:
    """Take CPUs from pods, and give them as many others as are free. A pod with whole cores exchanges whole cores.

    removed, devices: by pod UID.
    may_spread: whether to use other NUMA nodes than a container's own, once every container has had its turn on those.
    """
    if (manager := managers.cpu) is None or not any(removed.values()):
        return state
    cpu = state.grants.cpu
    parts = {
        uid: list(_divide(managers, state, uid, devices.get(uid) or PodDevices()))
        for uid, cpus in removed.items()
        if cpus
    }
    # In the working state, the parts take the place of the containers.
    entries = dict(cpu.entries)
    for uid, own in parts.items():
        entries[uid] = {part.name: part.manager.usable(part.cpus - removed[uid]) for part in own}
    work = CPUState(cpu.default, entries, without_keys(cpu.pod_entries, parts))
    work = replace(work, default=(cpu.default | (cpu.held & manager.managed)) - work.held)
    in_order = sorted((*own for own in parts.values()), key=lambda part: not part.may_spread)
    for part in in_order:
        if beside := _find_cpus_beside_devices(work, part):
            work = _refill(work, part, beside)
    for part in in_order:
        work = _refill(work, part, cpus_of_numa_nodes(manager, part.home))
    for own in parts.values() if may_spread else ():
        work = _spread(work, [part for part in own if part.may_spread])
    for uid, own in parts.items():
        substitutes: dict[int, int | None] = {}
        for part in own:
            substitutes |= _pair_cpus(part, part.held(work), state.grants.cpu.entries.get(uid, {}))
        cpu = substitute_cpus(manager, cpu, uid, substitutes)
    return replace(state, grants=replace(state.grants, cpu=cpu))


def _divide(managers: Managers, state: State, uid: str, devices: PodDevices) -> Iterator[_Part]:
    grants, topology = state.grants, managers.machine.topology
    managers = with_start_cpus(managers, state, uid)
    held = grants.cpu.held_by(uid)
    record = state.pods.get(uid) or PodRecord(Pod(uid, uid))
    if uid in state.pods or topology.whole_cores_of(held) != held:
        managers = with_whole_cores(with_own_core_rule(managers, record), granted_preferences(record.pod))
    init = {container.name for container in record.pod.containers if container.kind is ContainerKind.INIT}
    cpusets = grants.cpu.entries.get(uid, {})
    slices = {}
    if uid in grants.cpu.pod_entries:
        for container in record.pod.containers:
            if container.name not in init and has_slice(grants.cpu, record.pod, container):
                slices[container.name] = cpusets[container.name]
        slices[POD_SHARED_POOL] = held - union(slices.values())
        cpusets = {next((name for name in cpusets if name not in init), ""): held}
    seen = CPUSet()
    for name in sorted(cpusets, key=lambda name: name in init):
        cpus = cpusets[name]
        memory = grants.memory.pod_entries.get(uid) or grants.memory.entries.get(uid, {}).get(name, ())
        home = find_home(managers, record, name) or numa_nodes_of(topology, cpus) or nodes_of(memory)
        if not home and name in record.affinities:
            home = record.affinities[name].nodes or 0
        followed = find_followed_devices(managers, devices, "" if uid in grants.cpu.pod_entries else name)
        if not managers.topology.name.is_strict:
            home |= find_gpu_nodes(managers.machine, followed)
        if cpus - seen:
            own = MemoryState(grants.memory.machine, {uid: {name: memory}})
            yield _Part(managers, record.pod, name, cpus - seen, home, name not in init, devices, followed, slices, own)
        seen |= cpus


def _find_cpus_beside_devices(work: CPUState, part: _Part) -> CPUSet:
    """Return the CPUs on its NUMA nodes that a part needs for its own devices, or for those of its slices."""
    manager, held = part.manager, part.held(work)
    before = part.slices or {part.name: part.cpus}
    demands = find_demands(part.managers, part.devices, part.pod, {name: len(cpus) for name, cpus in before.items()})
    if not demands:
        return CPUSet()
    region = cpus_of_numa_nodes(manager, part.home) & union(demand.division.local for demand in demands.values())
    if not part.slices:
        return region
    free = manager.unallocated_cpus(work) & region & manager.cpu_pool_for_resize(part.cpus)
    kept = {name: cpus & held for name, cpus in before.items()}
    slices = serve_demands(manager, demands, manager.usable(free - manager.reserved), kept)
    return grow_like(manager, held | union(slices.values()), [free], held, len(part.cpus))


def _spread(work: CPUState, parts: Sequence[_Part]) -> CPUState:
    """Refill the parts of one pod from further NUMA nodes. In scope pod, those are chosen once, for all parts together."""
    if not parts:
        return work
    first = parts[0]
    managers, uid, topology = first.managers, first.pod.uid, first.manager.topology
    regions = [topology.all]
    if len(parts) > 1 and managers.effective_scope is TopologyScope.POD:
        followed = find_followed_devices(managers, first.devices, "")
        whole = replace(first, cpus=union(part.cpus for part in parts), followed=followed)
        joined = replace(work, entries={**work.entries, uid: {whole.name: union(part.held(work) for part in parts)}})
        nodes = numa_nodes_of(topology, whole.held(_refill(joined, whole, topology.all))) or 0
        regions.insert(0, cpus_of_numa_nodes(first.manager, nodes))
    for region in regions:
        for part in parts:
            work = _refill(work, part, region)
    return work


def _refill(work: CPUState, part: _Part, region: CPUSet) -> CPUState:
    """Grow a part as far as possible within `region`. Only an empty one can change between ordinary and isolated CPUs."""
    if len(part.held(work)) >= len(part.cpus):
        return work
    manager = part.manager
    reduced = [
        each.cpu for each in list_without_narrow_core(part.managers, Grants(work), part.pod.uid, part.held(work))
    ]
    pools = [manager.cpu_pool_for_resize(part.held(work) or part.cpus)]
    if not part.held(work):
        pools += [pool for pool in manager.ordinary_and_isolated_pools if pool != pools[0]]
    free = (manager.unallocated_cpus(work) & region) - manager.reserved
    for count in range(min(len(part.cpus), len(part.held(work) | free)), len(part.held(work)), -1):
        for start in (work, *reduced):
            for pool in pools:
                with suppress(ResizeRejectionError):
                    return _resize(start, part, count, region & pool)
    return work


def _resize(work: CPUState, part: _Part, count: int, region: CPUSet) -> CPUState:
    """Resize a stand-in for the pod, whose containers are its parts. Raises ResizeRejectionError."""
    counts = {name: len(cpus) for name, cpus in work.entries.get(part.pod.uid, {}).items() if cpus}
    containers = []
    for name, size in (counts | {part.name: count}).items():
        amounts = {CPU: Quantity.of(size), MEMORY: Quantity.of(1)}
        containers.append(Container(name, resources=ResourceRequirements(amounts, amounts)))
    granted = granted_preferences(part.pod)
    wanted = replace(granted, whole_cores=granted.needs_whole_cores, one_thread=frozenset(), device="")
    pod = Pod(part.pod.uid, part.pod.name, containers=tuple(containers), annotations={CPU_PREFERENCES: str(wanted)})
    managers = replace(as_best_effort(part.managers), memory=None)
    requests = replace(exclusive_requests(pod, managers.gates), memory={})
    devices = PodDevices({part.name: part.followed}, unpinned=part.devices.unpinned)
    return resize_freely(
        managers, Grants(work, part.memory), FirstGrant(), requests, with_granted(pod, wanted), devices, region=region
    ).grants.cpu


def _pair_cpus(part: _Part, now: CPUSet, containers: Mapping[str, CPUSet]) -> dict[int, int | None]:
    """Return the substitute of each CPU that a part has given up. A slice that has lost whole cores gets whole cores."""
    topology = part.manager.topology
    lost, gained = part.cpus - now, now - part.cpus
    pairs: dict[int, int | None] = {}
    sizes = {name: len(cpus) for name, cpus in part.slices.items()}
    kept = {name: cpus - lost for name, cpus in part.slices.items()}
    for name, grown in choose_slices(part.managers, part.devices, part.pod, sizes, gained, kept).items():
        pairs.update(zip(part.slices[name] & lost, grown & gained, strict=False))
        gained -= grown
    lost -= CPUSet.of(pairs)
    by_container = sorted((cpus & lost for cpus in containers.values()), key=lambda cpus: (len(cpus) % 2, len(cpus)))
    old = dict.fromkeys(*cpus for cpus in (*by_container, lost))
    new = iter(sorted(gained, key=lambda cpu: topology.by_id[cpu].core))
    return pairs | {cpu: next(new, None) for cpu in old}
