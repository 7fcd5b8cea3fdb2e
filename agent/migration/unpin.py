"""Removes pinfold's cgroup settings while no agent is running.

The kubelet sets cpusets only on container cgroups, so pinfold must reset the QoS class and pod cgroups. Otherwise new
containers would fail to start (cgroup v1) or run on too few CPUs (cgroup v2).

A rollback to the kubelet's managers resets only these parent cgroups, so containers keep their CPUs. `pinfold release`
also resets the container cgroups to all CPUs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from pathlib import Path, PurePosixPath
from typing import Any

from agent.config.schema import Config
from agent.daemon.control import encode_cgroup_write
from agent.daemon.decide.rules import read_machine
from agent.daemon.decide.target import EnforcementTarget
from agent.daemon.enforce.backends import build_backend, probe_systemd
from agent.daemon.enforce.enforcement import Enforcement
from agent.daemon.enforce.host_isolation import restore_host
from agent.daemon.enforce.sandboxes import list_sandboxed_containers, sandbox_settings
from agent.errors import AgentError
from agent.model.cpuset import CPUSet
from agent.model.state import State
from agent.node.cgroups.enforcer import CgroupOperations
from agent.node.cgroups.errors import CgroupGoneError, RuntimeCallError
from agent.node.cgroups.hierarchy import Hierarchy, detect_hierarchy
from agent.node.cgroups.kubepods import locate_kubepods, scan_kubepods_cgroups
from agent.node.cgroups.units import UnitWriter, is_runtime_scope
from agent.policy.cgroups.names import CgroupKey, ContainerCgroup, KubepodsCgroup, PodCgroup, QOSCgroup, parse_cgroup
from agent.policy.cgroups.settings import NO_LIMIT, Settings
from agent.process.bounded_calls import BoundedCalls
from agent.setup.kubelet.policy import detect_kubelet_policy
from agent.setup.kubelet.settings import apply_kubelet_defaults, discover_kubelet, kubelet_cgroup_root


def _locate_kubepods_cgroup(hierarchy: Hierarchy, config: Config, state: State) -> KubepodsCgroup | None:
    """Find the kubepods cgroup by searching for the cgroups of known pods. Fall back to the kubelet's settings."""
    found = locate_kubepods(hierarchy, config.enforcement.kubeletCgroupRoot, {*state.pods, *state.grants.holders})
    return found or locate_kubepods(hierarchy, kubelet_cgroup_root(config))


def _list_qos_and_pod_cgroups(hierarchy: Hierarchy, kubepods: KubepodsCgroup | None) -> Sequence[PurePosixPath]:
    """Return the QoS class cgroups, followed by the pod cgroups."""
    found = {} if kubepods is None else scan_kubepods_cgroups(hierarchy, kubepods, {})
    return [found[key] for key in sorted(found, key=lambda key: not isinstance(key, QOSCgroup))]


def list_pods_with_cgroups(config: Config, state: State) -> list[str]:
    """Return the UIDs of the kubelet's pods that have a cgroup, and so have not finished. Raises CgroupError."""
    if not config.enforcement.backend_traits.enforces_allocations:
        return []
    hierarchy = detect_hierarchy(Path(config.enforcement.cgroupRoot))
    if (top := _locate_kubepods_cgroup(hierarchy, config, state)) is None:
        return []
    return [key.pod for key in scan_kubepods_cgroups(hierarchy, top, {}) if isinstance(key, PodCgroup)]


def find_cpu_restricted_cgroups(
    hierarchy: Hierarchy, online_cpus: CPUSet, kubepods: KubepodsCgroup | None
) -> Sequence[PurePosixPath]:
    """Return the QoS class and pod cgroups whose cpusets lack some online CPUs, parents first."""
    narrow = []
    for group in _list_qos_and_pod_cgroups(hierarchy, kubepods):
        with suppress(CgroupGoneError):
            if (cpus := hierarchy.observe(group).cpus) and not online_cpus <= cpus:
                narrow.append(group)
    return narrow


def reset_cpusets_to_all_cpus(writer: CgroupOperations, cgroups: Iterable[PurePosixPath], online_cpus: CPUSet) -> None:
    """Set the cpusets of these cgroups to all online CPUs. Raises CgroupError."""
    for group in cgroups:
        try:
            writer.write(group, Settings(cpus=online_cpus))
        except CgroupGoneError:
            continue


def unpin_node(config: Config, state: State, *, apply: bool) -> Mapping[str, Any]:
    """Unpin all cgroups, let host tasks use all CPUs again, and return the changes and failures for `pinfold release`.

    The result has the same format as the agent's `release` response. Raises CgroupError.
    """
    host = restore_host(config, apply=apply)
    return host.merge_into_response(unpin_cgroups(config, state, apply=apply))


def unpin_cgroups(config: Config, state: State, *, apply: bool) -> Mapping[str, Any]:
    """Reset every container to all CPUs, all memory nodes and the CFS quota for its CPU limit.

    Return the changes and the failures. The cpusets of systemd units are reset too. If the kubelet's managers are active, only
    the QoS class and pod cgroups are reset.

    state: the saved allocations, used to identify containers with exclusive CPUs. It is empty if the state file was lost.

    Raises CgroupError.
    """
    kubelet = discover_kubelet(config)
    if config.enforcement.backend_traits.enforces_allocations and any(detect_kubelet_policy(kubelet).conflicts()):
        online = read_machine(config).topology.all
        groups = reset_parent_cpusets(config, state, online, apply=apply)
        widened = [{"cgroup": str(group), "pod": "", "settings": {"cpus": str(online)}} for group in groups]
        return {"applied": apply, "changes": widened, "failed": {}}
    with ExitStack() as stack:
        enforcement = build_backend(config, stack, get_kubelet=lambda: kubelet).enforcement
        hierarchy = enforcement.hierarchy
        if hierarchy is None:
            return {"applied": apply, "changes": [], "failed": {}}
        machine = read_machine(config)
        top = _locate_kubepods_cgroup(hierarchy, config, state)
        if enforcement.kubelet is not None:
            enforcement.kubelet.top = top
        containers = _find_container_cgroups(hierarchy, state, top)
        enforcement.set_kubelet_containers(containers)
        memory = {uid: {**entries, "": ()} for uid, entries in state.grants.memory.entries.items()}
        everything = replace(state, grants=replace(state.grants, memory=replace(state.grants.memory, entries=memory)))
        target = EnforcementTarget(
            everything, machine, released=True, cfs_quota=apply_kubelet_defaults(config, kubelet).cpuCFSQuota
        )
        changes = [encode_cgroup_write(pin, state.pods) for pin in enforcement.plan_writes(target)]
        failed = enforcement.apply(target).faults if apply else {}
        warnings: list[str] = []
        if apply:
            stale, errors = _clear_stored_cpusets(config, enforcement, containers, machine.topology.all)
            sandbox_errors, sandbox_warnings = _unpin_sandboxes(config, target)
            failed = {**failed, **errors, **sandbox_errors}
            warnings += sandbox_warnings
            warnings += _describe_stale_cpusets({containers[each].pod for each in stale}, state)
        result = {"applied": apply, "changes": changes, "failed": {str(key): str(why) for key, why in failed.items()}}
        return {**result, "warnings": warnings} if warnings else result


def _clear_stored_cpusets(
    config: Config, enforcement: Enforcement, containers: Mapping[str, ContainerCgroup], cpus: CPUSet
) -> tuple[set[str], Mapping[CgroupKey, AgentError]]:
    """Clear the cpusets that systemd and the runtime have stored, so that a later resize does not restore them.

    Only an update of a container's systemd scope would clear all of them, and that revokes the devices that a hook
    added. Return the IDs of the containers that therefore keep a stored cpuset, and the errors.
    """
    scopes: set[str] = set()
    stale: set[str] = set()
    if (units := enforcement.units) is not None:
        units.clear_cpuset_properties(cpus)
        for key, group in enforcement.located.seen.paths.items():
            if isinstance(key, ContainerCgroup) and key.instance in containers and is_runtime_scope(group):
                scopes.add(key.instance)
                if not cpus <= (units.read_loaded_cpus(group) or cpus):
                    stale.add(key.instance)
    failed: dict[CgroupKey, AgentError] = {}
    if not (endpoint := config.enforcement.runtimeEndpoint):
        return stale, failed
    from agent.node.cgroups.runtime import CRIClient, RuntimeCpusetSyncer

    # a long timeout is safe, because the call blocks this command and not the agent
    with closing(CRIClient(endpoint, calls=BoundedCalls(30.0))) as client:
        for container_id, key in containers.items():
            try:
                if container_id not in scopes:
                    RuntimeCpusetSyncer(client).replace_stored_cpuset(container_id, cpus)
                elif not cpus <= (client.get_container_cpuset(container_id) or cpus):
                    stale.add(container_id)
            except CgroupGoneError:
                continue
            except AgentError as error:
                failed[replace(key, instance=container_id)] = error
    return stale, failed


def _unpin_sandboxes(config: Config, target: EnforcementTarget) -> tuple[Mapping[CgroupKey, AgentError], list[str]]:
    """Reset the specs of the sandboxed containers that have a cpuset. Return the errors and the warnings."""
    section = config.enforcement
    failed: dict[CgroupKey, AgentError] = {}
    if not (section.runtimeEndpoint and section.sandboxedHandlers):
        return failed, []
    from agent.node.cgroups.runtime import CRIClient

    with closing(CRIClient(section.runtimeEndpoint, 30.0, BoundedCalls(30.0))) as client:
        try:
            containers = list_sandboxed_containers(client, section.sandboxedHandlers)
        except AgentError as error:
            return failed, [f"sandboxed containers, if there are any, are still pinned: {error}"]
        for container_id, key in containers.items():
            try:
                if client.get_container_cpuset(container_id):
                    client.update_spec(container_id, sandbox_settings(target, key))
            except CgroupGoneError:
                continue
            except AgentError as error:
                failed[replace(key, instance=container_id)] = error
    return failed, []


def _describe_stale_cpusets(uids: Collection[str], state: State) -> list[str]:
    names = sorted(state.pods[uid].pod.namespaced_name if uid in state.pods else uid for uid in uids)
    text = "an in-place resize would restore the old cpuset, which systemd or the runtime stores"
    return [f"{text}; restart these pods before you resize them: {', '.join(names)}"] if names else []


def _find_container_cgroups(
    hierarchy: Hierarchy, state: State, kubepods: KubepodsCgroup | None
) -> Mapping[str, ContainerCgroup]:
    """Return the container cgroups of kubelet-managed pods, keyed by container ID.

    The name of a container with exclusive CPUs is found by looking up its cpuset in the state. Containers in the shared pool
    need no name, because they all receive the same settings.
    """
    found: dict[str, ContainerCgroup] = {}
    for key, group in (scan_kubepods_cgroups(hierarchy, kubepods, {}) if kubepods is not None else {}).items():
        if not isinstance(key, PodCgroup):
            continue
        own = {cpus: name for name, cpus in state.grants.cpu.entries.get(key.pod, {}).items()}
        for child in hierarchy.children(group):
            parsed = parse_cgroup(group / child)
            if parsed is not None and parsed.container_id:
                name = own.get(hierarchy.observe(group / child).cpus, "")
                found[parsed.container_id] = ContainerCgroup(key.pod, name)
    return found


def keep_inherited_cpus(config: Config, state: State, online_cpus: CPUSet, endpoint: str) -> None:
    """Give each container that inherits its CPUs a cpuset with them. Raises CgroupError.

    A reset of its parents would otherwise let it use exclusive CPUs until the kubelet updates it.

    endpoint: the runtime's socket. If the runtime does not answer, sandboxes cannot be told from containers, and get one too.
    """
    from agent.node.cgroups.runtime import CRIClient

    section = config.enforcement
    if not section.backend_traits.writes_directly:
        return
    hierarchy = detect_hierarchy(Path(section.cgroupRoot))
    top = _locate_kubepods_cgroup(hierarchy, config, state) if hierarchy.version == 2 else None
    if top is None:
        return
    containers = _find_container_cgroups(hierarchy, state, top)
    if endpoint:
        with suppress(RuntimeCallError), closing(CRIClient(endpoint, calls=BoundedCalls(30.0))) as client:
            containers = client.list_containers()
    bus = probe_systemd(section, hierarchy).bus
    writer = hierarchy if bus is None else UnitWriter(hierarchy, bus)
    for key, group in scan_kubepods_cgroups(hierarchy, top, containers).items():
        if isinstance(key, ContainerCgroup):
            with suppress(CgroupGoneError):
                seen = hierarchy.observe(group)
                if seen.follows_parent(online_cpus) and not online_cpus <= seen.effective:
                    writer.write(group, Settings(cpus=seen.effective))


def reset_parent_cpusets(config: Config, state: State, online_cpus: CPUSet, *, apply: bool) -> Sequence[PurePosixPath]:
    """Return the QoS class and pod cgroups whose cpusets lack some online CPUs.

    apply: also reset the cpusets of these cgroups and their systemd slices to all CPUs.

    Raises CgroupError.
    """
    section = config.enforcement
    if not section.backend_traits.enforces_allocations:
        return ()
    hierarchy = detect_hierarchy(Path(section.cgroupRoot))
    top = _locate_kubepods_cgroup(hierarchy, config, state)
    narrow = find_cpu_restricted_cgroups(hierarchy, online_cpus, top)
    if apply:
        bus = probe_systemd(section, hierarchy).bus
        units = None if bus is None else UnitWriter(hierarchy, bus)
        reset_cpusets_to_all_cpus(units or hierarchy, narrow, online_cpus)
        if units is not None:
            units.clear_cpuset_properties(online_cpus, _list_qos_and_pod_cgroups(hierarchy, top))
    return narrow


def clear_runtime_cpu_quotas(config: Config, state: State, endpoint: str) -> None:
    """Remove the CPU quota of pinned containers from the container runtime's stored settings.

    The runtime still stores the quota that was set under the kubelet's none policy, and would reapply it on the
    container's next update.

    Raises CgroupError.
    """
    from agent.node.cgroups.runtime import CRIClient, RuntimeWriter

    section = config.enforcement
    if not section.backend_traits.writes_directly or not endpoint:
        return
    hierarchy = detect_hierarchy(Path(section.cgroupRoot))
    if (top := _locate_kubepods_cgroup(hierarchy, config, state)) is None:
        return
    containers = _find_container_cgroups(hierarchy, state, top)
    with closing(CRIClient(endpoint, calls=BoundedCalls(30.0))) as client:
        for key, group in scan_kubepods_cgroups(hierarchy, top, containers).items():
            with suppress(CgroupGoneError):
                if isinstance(key, ContainerCgroup) and key.container and hierarchy.observe(group).quota_us == NO_LIMIT:
                    RuntimeWriter(hierarchy, client).store_quota(group, NO_LIMIT)
