"""Handles the requests of `pinfold pin`, such as locating the manifest directory or confirming that a pod is pinned."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from agent.daemon.enforcement import Enforcement
from agent.daemon.state import StateManager
from agent.errors import AgentError
from agent.model.pod import Pod
from agent.model.state import PodPhase, ResizeState, State
from agent.node.cgroups.slices import WorkloadSlices
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.pods.host_workloads import CONTAINER, is_host_workload
from agent.policy.resize.state import same_sizes
from agent.serve.control_client import PinRejectedError


def manifest_directory(configured_path: Path | None) -> Path:
    """Return the absolute path of the manifest directory. Raises AgentError if none is configured."""
    if configured_path is None:
        raise AgentError(
            "the agent has no manifest directory configured", hint="set sources.manifests.path and reload the agent"
        )
    return configured_path.absolute()


def require_workload_slices(enforcement: Enforcement) -> WorkloadSlices:
    """Return the object that manages the systemd slices of `pinfold pin`.

    Raises AgentError if this node does not support `pinfold pin`.
    """
    if enforcement.hierarchy is None:
        why = enforcement.observe_reason or "enforcement.backend is none"
        raise AgentError(
            f"the agent cannot pin workloads: {why}", hint="run the agent as root, with enforcement.backend: cgroup"
        )
    if enforcement.hierarchy.version == 1:
        raise AgentError(
            "services and containers cannot be pinned on cgroup v1, because systemd does not manage cpusets there",
            hint="boot with systemd.unified_cgroup_hierarchy=1, or run the program with `pinfold exec`",
        )
    if enforcement.slices is None or not enforcement.slices.can_create_slices:
        raise AgentError(
            "services and containers can only be pinned if the agent writes cgroups through systemd 244 or later",
            hint="search the agent's log for `cgroups are written directly` to see why, or run the program with `pinfold exec`",
        )
    return enforcement.slices


def find_newly_running_pods(state: State, enforcement: Enforcement) -> list[str]:
    """Return the UIDs of the `pinfold pin` pods whose first process has just started. Raises CgroupError."""
    waiting = (uid for uid in filter(is_host_workload, state.pods) if state.pods[uid].phase is PodPhase.ADMITTED)
    return [uid for uid in waiting if enforcement.running_exec_containers(uid)]


def confirm_pod_pinned(
    pod: Pod, state_manager: StateManager, enforcement: Enforcement, problems: Sequence[str]
) -> None:
    """Check that the pod is admitted with the requested resources, and that its systemd slice enforces the allocation.

    problems: the agent's current problems, which may explain why the manifest has no effect.
    Raises AgentError if the check fails.
    """
    name, record = pod.namespaced_name, state_manager.state.pods.get(pod.uid)
    if (refused := state_manager.refused.get(name)) is not None:
        raise PinRejectedError(f"pod {name} was rejected: {refused.message}", hint=refused.hint or None)
    if record is not None and (why := record.resize.error or record.resize.message):
        hint = "request different resources, or run `pinfold unpin`, restart the workload and pin it again"
        lacks_room = record.resize.state is ResizeState.DEFERRED
        raise PinRejectedError(f"pod {name} cannot be resized: {why}", hint=None if lacks_room else hint)
    key, target = ContainerCgroup(pod.uid, CONTAINER), state_manager.snapshot.enforcement_target
    slices = require_workload_slices(enforcement)
    if record is None or not same_sizes(record.pod, pod):
        failure = f"the agent has not applied the manifest of pod {name}"
    elif key not in slices.find() or any(pin.key == key for pin in enforcement.plan_writes(target)):
        failure = f"the allocation of pod {name} is not applied to {slices.slice_path(pod.uid).name}"
    else:
        return
    raise AgentError(
        "; ".join((failure, *problems)),
        hint="run `pinfold status` to check whether the node is paused, which stops new allocations",
    )
