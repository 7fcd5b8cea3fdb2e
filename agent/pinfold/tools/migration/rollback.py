"""Derives the settings and the checkpoints with which a kubelet starts and keeps every running pod. Pure.

`plan_rollback` begins with the settings that are wanted, and weakens one only if a pod or the machine needs that.

| on the node | setting for the kubelet |
| --- | --- |
| a pod lacks CPUs, or is not aligned as the policy requires | `restricted`, else scope `container`, else `best-effort` |
| before 1.37, a container requests part of a core, or more CPUs than are free | no `full-pcpus-only` |
| a Guaranteed pod has `spec.resources` | `PodLevelResourceManagers: false` |
| the requests do not fit beside the reservation, or a pod has a reserved CPU | a smaller or different reservation |
| the shared pool is empty | no `strict-cpu-reservation` |
| more than 8 NUMA nodes | `max-allowable-numa-nodes` |
| more than 16 NUMA nodes with CPUs, or more than 8 before 1.31 | the topology policy `none` |
| the kubelet is older than a policy option | not that option |
| the NUMA node IDs have gaps | no `prefer-closest-numa-nodes` |
| the cores differ in size | `reservedSystemCPUs` instead of a number |
| `reservedSystemCPUs` beside a reserved cgroup | no such cgroup, also in `enforceNodeAllocatable` |

From kubelet 1.38, a pod with `spec.resources` needs the gate off only if its allocation is incomplete or from another
scope. Before 1.38, the gate is never proposed. The rollback fails if a memory reservation exceeds its NUMA node, or if no
reservation is small enough for the running pods.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from pinfold.checkpoints.formats.kubelet.handover import Export, add_isolated_cpus_to_shared_pool, export, forms_for
from pinfold.config.kubelet.keys import MANAGER_KEYS, RESERVATION_KEYS, RESERVED_CGROUP_KEYS
from pinfold.config.kubelet.merged import DEFAULT_EVICTION_HARD
from pinfold.config.resolve.managers import POD_LEVEL_MANAGERS
from pinfold.config.schema import Config
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import without_key
from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.model.state import State
from pinfold.model.text.plurals import format_cpus
from pinfold.model.versions import FULL_PCPUS_ONLY, OPTION_VERSIONS, STRICT_RESERVATION
from pinfold.policies.managers import policy_in_force
from pinfold.policies.topologymanager.options import MAX_ALLOWABLE, PREFER_CLOSEST, TopologyPolicyName, TopologyScope
from pinfold.tools.migration.entries import build_entries, describe_changes
from pinfold.tools.migration.readmission import (
    RESTORES_POD_LEVEL_SINCE,
    RunningNode,
    Settings,
    StartingKubelet,
    configure_kubelet,
    count_requests,
    find_misaligned_pods,
    find_pods_without_room,
    find_pods_without_spare_cores,
    find_unrestored_pod_level_pods,
    name_pod,
)
from pinfold.tools.migration.settings import (
    RequiredKubeletSettings,
    adopt_kubelet_cpu_reservation,
    build_kubelet_settings,
    needs_pod_level_feature_gate,
)

_DEFAULT_NUMA_LIMIT = 8
_MOST_NUMA_NODES_WITH_CPUS = 16  # the kubelet visits every subset of them for each container that it admits
_RESTORE = (
    "to restore a weakened setting later, drain the node, stop the kubelet, delete its cpu_manager_state and "
    "memory_manager_state, and start it with that setting"
)


@dataclass(frozen=True, slots=True)
class Rollback:
    """The result of `plan_rollback`."""

    settings: RequiredKubeletSettings
    checkpoints: Export
    terminated: tuple[str, ...] = ()  # the pods that no setting saves, and why

    @property
    def obstacles(self) -> list[str]:
        """Why the rollback must not proceed, as sentences that lack the subject "the kubelet"."""
        failures = [f"would fail to start: {text}" for text in self.checkpoints.refused]
        return failures + [f"would terminate {text}" for text in self.terminated]


class _Change(NamedTuple):
    values: Settings
    reason: str
    is_temporary: bool = True  # False if the machine needs it, and not a pod


def with_cpu_policy_in_force(config: Config, state: State) -> Config:
    """Return the configuration with the static CPU policy if that has been disabled, but running pods still have CPUs."""
    if config.cpuManagerPolicy == "static" or state.policy.cpu_policy != "static":
        return config
    return config.model_copy(
        update={"cpuManagerPolicy": "static", "reservedSystemCPUs": str(state.policy.reserved_cpus)}
    )


def find_wanted_settings(
    config: Config, node: RunningNode, current: Settings, *, pod_level_managers: bool = False
) -> RequiredKubeletSettings:
    """Return the changes of the kubelet's `current` settings that make it behave like pinfold, whatever pods run."""
    config = adopt_kubelet_cpu_reservation(with_cpu_policy_in_force(config, node.state), current)
    has_gate = pod_level_managers or needs_pod_level_feature_gate(config, current, node.minor)
    wanted = build_kubelet_settings(config, current, node.minor, pod_level_managers=has_gate)
    # The kubelet keeps a setting for which pinfold has the default, unless that conflicts with the others.
    replaced: Sequence[str] = ("cpuManagerPolicy", "memoryManagerPolicy")
    try:
        configure_kubelet(node, {**current, **config.model_dump(include=set(replaced)), **wanted.values})
    except AgentError:
        replaced = MANAGER_KEYS
    values = dict(wanted.values)
    for key, default in Config().model_dump(mode="json", include=set(replaced)).items():
        if current.get(key) and current[key] != default:
            values.setdefault(key, default)
    return replace(wanted, values=values)


def plan_rollback(node: RunningNode, current: Settings, wanted: RequiredKubeletSettings) -> Rollback:
    """Return the safe changes of the kubelet's `current` settings that are closest to `wanted`, and the matching checkpoints."""
    values, version = dict(wanted.values), f"1.{node.minor}"
    changes: list[_Change] = []
    try:
        kubelet = configure_kubelet(node, {**current, **values})
        while (change := _find_next_change(kubelet, current)) is not None and change not in changes:
            changes.append(change)
            values |= change.values
            kubelet = configure_kubelet(node, {**current, **values})
    except AgentError as error:
        unchecked = export(add_isolated_cpus_to_shared_pool(node.state), forms_for(version, pod_level_managers=False))
        return Rollback(wanted, replace(unchecked, refused=(f"{error} ({error.hint})" if error.hint else str(error),)))

    managers, grants = kubelet.managers, build_entries(kubelet)
    warnings = [*wanted.warnings, *(change.reason for change in changes)]
    if any(change.is_temporary for change in changes):
        warnings.append(_RESTORE)
    unseen = list(_warn_about_unseen_pods(node))
    warnings += [*describe_changes(kubelet, grants), *_warn_about_gate(kubelet), *unseen]
    pods = {uid: replace(record, unplaced=None) for uid, record in node.state.pods.items()}  # they now have entries
    state = replace(node.state, policy=policy_in_force(managers, managers.config), grants=grants, pods=pods)
    checkpoints = export(state, forms_for(version, pod_level_managers=managers.gates.pod_level_resource_managers))
    checkpoints = replace(checkpoints, refused=(*checkpoints.refused, *_find_excessive_reservations(kubelet)))
    terminated = []
    for resource, rejected in find_pods_without_room(kubelet).items():
        cause = f"{_join_pods(rejected)}: the node's allocatable {resource} would not hold all pods"
        terminated.append("; ".join((cause, "move or shrink a pod first", *unseen)))
    return Rollback(RequiredKubeletSettings(values, tuple(warnings)), checkpoints, tuple(terminated))


def _warn_about_unseen_pods(node: RunningNode) -> Iterator[str]:
    """The kubelet's checkpoints do not say which containers are init containers, and omit those before 1.36."""
    if pods := _join_pods(record.pod for record in node.pods if not record.pod.name):
        yield f"the agent has not seen {pods}: if there are init containers, start the agent once and plan again"


def _warn_about_gate(kubelet: StartingKubelet) -> Iterator[str]:
    if kubelet.managers.gates.pod_level_resource_managers and kubelet.node.minor < RESTORES_POD_LEVEL_SINCE:
        yield (
            f"set {POD_LEVEL_MANAGERS} to false before a Guaranteed pod with spec.resources arrives: "
            f"a restart of kubelet 1.{kubelet.node.minor} could move or terminate that pod"
        )


def _find_next_change(kubelet: StartingKubelet, current: Settings) -> _Change | None:
    """Return the first change that the settings need. The last two rules depend on the results of the others."""
    return (
        _allow_numa_nodes(kubelet)
        or _omit_numa_distances(kubelet)
        or _disable_pod_level_managers(kubelet)
        or _reserve_fewer_cpus(kubelet)
        or _list_reserved_cpus(kubelet)
        or _omit_reserved_cgroups(kubelet)
        or _keep_memory_reservation(kubelet, current)
        or _omit_cpu_option(kubelet)
        or _relax_topology_policy(kubelet)
    )


def _allow_numa_nodes(kubelet: StartingKubelet) -> _Change | None:
    machine, options = kubelet.node.machine, kubelet.settings.get("topologyManagerPolicyOptions") or {}
    count = len(machine.numa_nodes)
    if not kubelet.managers.aligned or count <= int(options.get(MAX_ALLOWABLE, _DEFAULT_NUMA_LIMIT)):
        return None
    has_option = kubelet.node.minor >= OPTION_VERSIONS[MAX_ALLOWABLE][0]
    if not has_option or len(machine.topology.numa_masks) > _MOST_NUMA_NODES_WITH_CPUS:
        reason = f"the kubelet cannot align pods on {count} NUMA nodes, so it needs the topology policy none"
        return _Change({"topologyManagerPolicy": "none"}, reason, is_temporary=False)
    reason = f"on {count} NUMA nodes, the kubelet starts only with {MAX_ALLOWABLE}, and admits pods slowly"
    return _Change({"topologyManagerPolicyOptions": {**options, MAX_ALLOWABLE: str(count)}}, reason, is_temporary=False)


def _omit_numa_distances(kubelet: StartingKubelet) -> _Change | None:
    nodes = kubelet.node.machine.numa_nodes
    if not kubelet.managers.topology.prefer_closest_numa_nodes or max(nodes) < len(nodes):
        return None
    options = dict(without_key(kubelet.settings["topologyManagerPolicyOptions"], PREFER_CLOSEST))
    reason = f"the NUMA node IDs have gaps, so the kubelet would crash with {PREFER_CLOSEST}"
    return _Change({"topologyManagerPolicyOptions": options}, reason, is_temporary=False)


def _disable_pod_level_managers(kubelet: StartingKubelet) -> _Change | None:
    if not (pods := _join_pods(find_unrestored_pod_level_pods(kubelet))):
        return None
    return _Change(
        {"featureGates": {**kubelet.settings["featureGates"], POD_LEVEL_MANAGERS: False}},
        f"with the feature gate {POD_LEVEL_MANAGERS}, the kubelet could move or terminate {pods}, so it must be off",
    )


def _reserve_fewer_cpus(kubelet: StartingKubelet) -> _Change | None:
    """Reserve no CPU that a pod has, and no more CPU time than the pods leave."""
    node, managers = kubelet.node, kubelet.managers
    online, cpu = node.machine.topology.all, node.state.grants.cpu
    reserved = managers.cpu.reserved if managers.cpu is not None else managers.config.reserved_cpus
    if rejected := find_pods_without_room(kubelet).get(CPU):
        harm = f"would terminate {_join_pods(rejected)} for lack of allocatable CPU"
    elif reserved & cpu.held:
        holders = [record.pod for record in node.state.pods.values() if cpu.held_by(record.pod.uid) & reserved]
        harm = f"would not start, because of the exclusive CPUs of {_join_pods(holders) or 'a pod'}"
    else:
        return None
    spare_millis = 1000 * len(online) - sum(count_requests(record)[CPU] for record in node.pods)
    candidates = list(reserved - cpu.held) or list(online - cpu.held)[:1]
    if spare_millis <= 0 or not candidates:
        return None
    values: dict[str, Any] = {"reservedSystemCPUs": str(CPUSet.of(candidates[: spare_millis // 1000]))}
    if spare_millis < 1000:  # the static policy rounds this up, but the allocatable CPU is exact
        values["kubeReserved"] = {**(kubelet.settings.get("kubeReserved") or {}), CPU: f"{spare_millis}m"}
        values["systemReserved"] = dict(without_key(kubelet.settings.get("systemReserved") or {}, CPU))
        manager = configure_kubelet(node, {**kubelet.settings, **values}).managers.cpu
        if manager is not None and (manager.reserved & cpu.held or manager.topology.uneven_cores):
            return None  # the kubelet chooses the CPU itself, and may choose that of a pod
    return _Change(
        values, f"with {format_cpus(reserved)} reserved, the kubelet {harm}, so it needs another reservation"
    )


def _list_reserved_cpus(kubelet: StartingKubelet) -> _Change | None:
    """If cores differ in size, the kubelet can turn a number of reserved CPUs into other CPUs than pinfold does."""
    manager = kubelet.managers.cpu
    if manager is None or kubelet.settings.get("reservedSystemCPUs") or not manager.topology.uneven_cores:
        return None
    reason = "the cores differ in size, so the kubelet could reserve the CPU of a pod unless it has reservedSystemCPUs"
    return _Change({"reservedSystemCPUs": str(manager.reserved)}, reason, is_temporary=False)


def _omit_reserved_cgroups(kubelet: StartingKubelet) -> _Change | None:
    keys = [key for key in RESERVED_CGROUP_KEYS if kubelet.settings.get(key)]
    if not keys or not kubelet.settings.get("reservedSystemCPUs"):
        return None
    values: dict[str, Any] = dict.fromkeys(keys, "")
    reason = f"with reservedSystemCPUs, the kubelet starts only without {' and '.join(keys)}"
    enforced = kubelet.settings.get("enforceNodeAllocatable") or []
    remaining = [name for name in enforced if name in ("pods", "none")]
    if remaining != enforced:
        values["enforceNodeAllocatable"] = remaining or ["none"]
        reason += ", so it no longer limits the reserved cgroups"
    return _Change(values, reason, is_temporary=False)


def _keep_memory_reservation(kubelet: StartingKubelet, current: Settings) -> _Change | None:
    """Keep the kubelet's memory reservation if the pods do not fit beside pinfold's."""
    rejected, manager = find_pods_without_room(kubelet).get(MEMORY), kubelet.managers.memory
    if not rejected or manager is None:
        return None
    defaults = {"kubeReserved": {}, "systemReserved": {}, "evictionHard": dict(DEFAULT_EVICTION_HARD)}
    before, wanted = {**defaults, **current}, {**defaults, **kubelet.settings}
    values: dict[str, Any] = {}
    for key in RESERVATION_KEYS:
        name = "memory.available" if key == "evictionHard" else MEMORY
        if before[key].get(name) != wanted[key].get(name):
            values[key] = dict(without_key(wanted[key], name))
            if name in before[key]:
                values[key][name] = before[key][name]
    kept = configure_kubelet(kubelet.node, {**wanted, **values, "memoryManagerPolicy": "None"})
    remaining = (kept.managers.config.node_reserved_memory or {}).get(MEMORY, 0)
    if not remaining or MEMORY in find_pods_without_room(kept):
        return None
    values["reservedMemory"] = []
    for node, sizes in manager.system_reserved.items():
        share = min(remaining, sizes.get(MEMORY, 0))
        remaining -= share
        if limits := {resource: str(size) for resource, size in {**sizes, MEMORY: share}.items() if size}:
            values["reservedMemory"].append({"numaNode": node, "limits": limits})
    return _Change(
        values,
        f"with pinfold's reservedMemory, the kubelet would terminate {_join_pods(rejected)} for lack of allocatable "
        "memory, so it must keep its smaller reservation",
    )


def _omit_cpu_option(kubelet: StartingKubelet) -> _Change | None:
    manager, grants = kubelet.managers.cpu, build_entries(kubelet)
    if manager is not None and manager.options.strict_reservation and not grants.cpu.default:
        option, harm = STRICT_RESERVATION, "would not start, because the shared pool is empty"
    elif pods := _join_pods(find_pods_without_spare_cores(kubelet, grants)):
        option, harm = FULL_PCPUS_ONLY, f"would terminate {pods}"
    else:
        return None
    return _Change(
        {"cpuManagerPolicyOptions": dict(without_key(kubelet.settings["cpuManagerPolicyOptions"], option))},
        f"with {option}, the kubelet {harm}, so that option must be omitted",
    )


def _relax_topology_policy(kubelet: StartingKubelet) -> _Change | None:
    """Return the strictest policy and scope that admit every pod. Only one of the two changes."""
    grants, topology = build_entries(kubelet), kubelet.managers.topology
    if not (pods := _join_pods(find_misaligned_pods(kubelet, grants))):
        return None
    for key, value in (
        ("topologyManagerPolicy", TopologyPolicyName.RESTRICTED.value),
        ("topologyManagerScope", TopologyScope.CONTAINER.value),
        ("topologyManagerPolicy", TopologyPolicyName.BEST_EFFORT.value),  # admits every pod
    ):
        relaxed = configure_kubelet(kubelet.node, {**kubelet.settings, key: value})
        if not any(find_misaligned_pods(relaxed, grants)) and not any(find_unrestored_pod_level_pods(relaxed)):
            break
    return _Change(
        {key: value},
        f"with the topology policy {topology.name} in scope {topology.scope}, the kubelet would terminate {pods}, "
        f"so {key} must be {value}",
    )


def _find_excessive_reservations(kubelet: StartingKubelet) -> Iterator[str]:
    """Yield each reservation for which the kubelet's unsigned subtraction overflows, so that it expects other tables."""
    machine, manager = kubelet.node.machine, kubelet.managers.memory
    for node, sizes in manager.system_reserved.items() if manager is not None else ():
        for resource, size in sizes.items():
            hugepages = machine.hugepage_bytes(node) if resource == MEMORY else 0
            if size + hugepages > machine.numa_memory.get(node, {}).get(resource, 0):
                yield f"reservedMemory exceeds the {resource} of NUMA node {node}; correct pinfold's configuration"


def _join_pods(pods: Iterable[Pod]) -> str:
    return ", ".join(map(name_pod, pods))
