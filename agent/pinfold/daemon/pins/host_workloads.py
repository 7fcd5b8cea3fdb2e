"""The agent's side of `pinfold pin`: confirms that a pod is pinned, and finds pins whose unit or manifest is gone.

A stopped unit keeps its CPUs. A pin with neither a unit nor processes gives them up if another pod needs them: at once for
`pinfold pin`, for a repair and after a reboot, and otherwise after MISSING_UNIT_SECONDS. If the unit returns, its pod is
admitted again when there is room. Settings that a pin has lost reach the metrics within INHERITANCE_SECONDS.
"""

import math
import shlex
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.control.client import PinRejectedError
from pinfold.daemon.decide.state import Snapshot, StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Feature, Query
from pinfold.daemon.observe.memory import read_available
from pinfold.enforcement.cgroups.errors import CgroupError, CgroupTimeoutError
from pinfold.enforcement.cgroups.pin_slices import WorkloadSlices
from pinfold.enforcement.rules.pin_limits import MEMORY_MAX, Size
from pinfold.enforcement.rules.task_location import ContainerTaskLocation
from pinfold.enforcement.rules.write_plan import HeldBack
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import format_list
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.state import PodPhase, PodRecord, ResizeState, State, nodes_of
from pinfold.model.text.verdicts import format_cause
from pinfold.pins.own_cgroups import ContainedSlices
from pinfold.pods.desired import DesiredPod
from pinfold.pods.device_locality import locate_device
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.pods.host_workloads import (
    CONTAINER,
    is_host_workload,
    may_be_evicted,
    pod_uid,
    systemd_service_for_pod,
)
from pinfold.policies.pods.pin_commands import advise_on_rejected_resize
from pinfold.policies.rejection import PAUSED_HINT, PAUSED_MESSAGE
from pinfold.policies.resize.state import same_sizes
from pinfold.policies.start_cpus import describe_new_displacements
from pinfold.reconcile.granted_preferences import needs_new_cpus
from pinfold.reconcile.observation import Observation
from pinfold.reconcile.pin_changes import PINS, admit_again
from pinfold.reconcile.preview import preview_resize
from pinfold.reconcile.steps.reconciliation import Handlers
lazy from pinfold.explain.rules.advice import advised
lazy from pinfold.pins.inhibitor_links import inhibitor_path
lazy from pinfold.pins.services import drop_in_path, find_lost_settings, lacks_inhibitor_check, list_pinned_services
lazy from pinfold.pods.formats.manifests import decode_manifests

# How long a unit must be missing before its pin gives way to a pod that waits. A package upgrade may remove it briefly.
MISSING_UNIT_SECONDS = 60.0
# How often an agent that nobody asks compares the slices' settings, so that its metrics and reports follow them too.
INHERITANCE_SECONDS = 300.0
_MEMORY_HINT = "request more memory, or make the workload free some; files in tmpfs and locked pages count as usage"


class PinWatch(Feature):
    """Finds the pins without a unit or with a failure, and the drop-ins without a pod. Used only by the reconcile loop.

    clock: returns monotonic seconds.
    """

    name = "pins"

    def __init__(
        self, manager: StateManager, enforcement: Enforcement, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._manager = manager
        self._enforcement = enforcement
        self._slices = enforcement.slices
        self._outdated: tuple[Problem, ...] = ()
        self._clock = clock
        # A unit that is missing after a reboot needs no grace period.
        self._is_first_check_of_boot = manager.rules.has_rebooted_since(manager.state)
        self._is_thorough = False
        self._grace_seconds = MISSING_UNIT_SECONDS
        self._checked: object = None  # the pins that `update` last checked; None if a check is due
        self._missing: Mapping[str, Problem] = {}  # the problem of each pin without a unit, by UID
        self._idle_since: Mapping[str, float] = {}  # of those pins that have no process either
        self._orphans: tuple[Problem, ...] = ()
        self._losses: Mapping[str, Problem] = {}  # of each pin that lacks a setting of its service's slices, by UID
        self._compared_at = clock()
        self._given: Mapping[
            str, Collection[str]
        ] = {}  # to a waiting `pinfold pin`, by the fingerprint of its manifest

    def refresh(self, query: Query | None) -> bool:
        """Make the next iteration check the pins again, because systemd restarts a service without notifying the agent.

        Only a query also asks whether running services have failed, so that an idle agent rarely calls systemd.
        """
        if query is not None:
            uids = list(filter(is_host_workload, self._manager.state.pods))
            if not query.shows_running_pods or not (uids or self.problems()):
                return False
            self._is_thorough = True
            self._enforcement.invalidate_pods(uids)
        self._checked = None
        return True

    @property
    def handlers(self) -> Handlers:
        return PINS

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        self.update(listing)
        if self._given:
            # After an edit other than a resize, the first listing still has the earlier manifest.
            given = {
                each.pod.uid: self._given[each.fingerprint] for each in listing.pods if each.fingerprint in self._given
            }
            seen = replace(seen, given_to_pin=given)
        if not self._missing:
            return seen
        return replace(seen, abandoned=self.abandoned(), without_unit=frozenset(self._missing))

    def suspend(self, seen: Observation) -> Observation:
        self._idle_since = {}  # a unit may have returned, so no pin gives up its allocation
        return replace(seen, without_unit=frozenset(self._missing))

    def after_cgroup_writes(self, snapshot: Snapshot, tasks: Mapping[ContainerCgroup, ContainerTaskLocation]) -> None:
        """Save the start of each pin whose slice has its first process."""
        if isinstance(self._slices, ContainedSlices):
            self._slices.raise_deferred_error()
        for uid in filter(is_host_workload, snapshot.state.pods):
            if snapshot.state.pods[uid].phase is PodPhase.ADMITTED and self._enforcement.own.list_running_containers(
                uid
            ):
                self._manager.record_container_start(uid, CONTAINER)

    @contextmanager
    def without_grace_period(self) -> Iterator[None]:
        """Count every pin without a unit as abandoned, while an administrator's request needs room."""
        self._grace_seconds = 0.0
        try:
            yield
        finally:
            self._grace_seconds = MISSING_UNIT_SECONDS

    @contextmanager
    def serving_command(self, pods: Iterable[DesiredPod], given: Collection[str]) -> Iterator[None]:
        """Decide for a `pinfold pin` that waits for the result.

        pods: those of its manifest.
        given: the resources on its command line.
        """
        self._given = {each.fingerprint: given for each in pods} if given else {}
        try:
            with self.without_grace_period():
                yield
        finally:
            self._given = {}

    def update(self, listing: ManifestListing) -> None:
        """Compare the manifests of `pinfold pin` with the units and their drop-ins."""
        slices = self._slices
        if slices is None or not slices.can_create_slices or listing is self._checked:
            return
        pods = {each.pod.uid: each.pod for each in listing.pods if is_host_workload(each.pod.uid)}
        services = {uid: service for uid, pod in pods.items() if (service := systemd_service_for_pod(pod))}
        missing, idle = {}, {}
        now = self._clock() - (MISSING_UNIT_SECONDS if self._is_first_check_of_boot else 0.0)
        for uid, service in services.items():
            with suppress(CgroupError):  # without an answer, the unit counts as present
                is_running = slices.is_running(uid)
                if is_running and not self._is_thorough and uid not in self._missing:
                    continue
                if state := slices.read_missing_unit_state(service):
                    what = "is masked" if state == "masked" else "does not exist"
                    missing[uid] = advise(
                        f"pod {pods[uid].namespaced_name} pins {service}, which {what}",
                        f"restore the unit, or run `pinfold unpin {shlex.quote(service)}`",
                        pods=[pods[uid].namespaced_name],
                    )
                    if not is_running and not slices.is_service_active(service):
                        idle[uid] = self._idle_since.get(uid, now)
        self._orphans = tuple(
            advise(
                f"{service} has the drop-in of `pinfold pin`, but no pod, and may still have the pod's limits",
                f"run `pinfold unpin {shlex.quote(service)}`, or pin it again",
                files=[slices.unit_directory / drop_in_path(service)],
            )
            for service in (list_pinned_services(slices.unit_directory) if listing.readable else ())
            if service not in services.values()
        )
        self._outdated = tuple(
            advise(
                f"{service} could start while it is evicted, or not start afterwards, because its drop-in is outdated",
                f"run `pinfold pin {shlex.quote(service)}` while it is admitted",
                pods=[pods[uid].namespaced_name],
            )
            for uid, service in services.items()
            if may_be_evicted(pods[uid])
            if lacks_inhibitor_check(
                slices.unit_directory / drop_in_path(service), inhibitor_path(self._manager.directory, uid)
            )
        )
        slices.check_health(pods.values(), self._clock(), thorough=self._is_thorough)
        self._compare_slices(slices, pods, [uid for uid in services if uid not in missing])
        self._missing, self._idle_since = missing, idle
        self._checked, self._is_thorough, self._is_first_check_of_boot = listing, False, False

    def _compare_slices(self, slices: WorkloadSlices, pods: Mapping[str, Pod], uids: Sequence[str]) -> None:
        """Find out which of these pins make their service lose a setting, if a query waits or the last result is old."""
        losses = {uid: problem for uid, problem in self._losses.items() if uid in uids}
        is_due = self._is_thorough or self._clock() - self._compared_at >= INHERITANCE_SECONDS
        if is_due and slices.bus is not None:
            self._compared_at, total = self._clock(), Size.of(pods.values())
            with slices.bus.reuse_connection():
                for uid in uids:
                    losses.pop(uid, None)
                    if problem := find_lost_settings(slices.bus, pods[uid], slices.slice_path(uid).name, total):
                        losses[uid] = problem
        self._losses = losses

    def abandoned(self) -> tuple[str, ...]:
        """Return the UIDs of the pins that have no unit and no process, and must give way to other pods."""
        return tuple(uid for uid, since in self._idle_since.items() if self._clock() - since >= self._grace_seconds)

    def problems(self) -> tuple[Problem, ...]:
        """Return a message for each pin that has failed or lacks a unit or a setting, and each outdated or orphaned drop-in."""
        failures = self._slices.health.problems() if self._slices is not None else ()
        return (*self._missing.values(), *failures, *self._losses.values(), *self._orphans, *self._outdated)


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
        why = enforcement.disabled_reason
        raise AgentError(
            f"the agent cannot pin workloads: {why}", hint="run the agent as root, with enforcement.backend: cgroup"
        )
    if enforcement.hierarchy.version == 1:
        raise AgentError(
            "services and containers cannot be pinned on cgroup v1, because systemd does not manage cpusets there",
            hint="boot with systemd.unified_cgroup_hierarchy=1, or run the program with `pinfold exec`; "
            "on cgroup v1, other services cannot be isolated and still use its CPUs",
        )
    if enforcement.slices is None or not enforcement.slices.can_create_slices:
        raise AgentError(
            "services and containers can only be pinned if the agent writes cgroups through systemd 244 or later",
            hint="search the agent's log for `cgroups are written directly` to see why, or run the program with `pinfold exec`",
        )
    return enforcement.slices


def prepare_memory_limit(name: str, limit_bytes: int, enforcement: Enforcement) -> bool:
    """Reclaim the page cache of a pin's slice above a new limit, and return False while the kernel is still doing so.

    A resize does the same, but only after it has changed the CPUs, which the pod might not get back.
    Raises PinRejectedError if the slice uses more than the limit, and CgroupError.
    """
    slices, hierarchy = require_workload_slices(enforcement), enforcement.hierarchy
    key = ContainerCgroup(pod_uid(name), CONTAINER)
    if hierarchy is None or (group := slices.find().get(key)) is None:
        return True
    if hierarchy.read_limits(group).get(MEMORY_MAX, math.inf) <= limit_bytes:
        return True  # the limit is not lowered
    try:
        usage_bytes = hierarchy.prepare_memory_limit(group, limit_bytes)
    except CgroupTimeoutError:
        return False
    if usage_bytes is not None and usage_bytes > limit_bytes:
        why = HeldBack(key, limit_bytes, usage_bytes)
        raise PinRejectedError(f"pod default/{name} cannot be resized: {why}", hint=_MEMORY_HINT)
    return True


def describe_memory_destination(
    manifest: str, state_manager: StateManager, given: Collection[str] = ()
) -> Mapping[str, Any]:
    """Return the NUMA nodes to which a manifest would move a pin's memory, if any, and what is available on each node.

    If an admitted pin needs a new allocation that does not fit, `rejection` says why, and what would. `warnings` names the
    running containers that would lose the last of their first CPUs.

    given: the resources that `pinfold pin` was given.
    """
    state = state_manager.state
    managers = state_manager.managers
    options = state_manager.rules.options
    node = state_manager.snapshot.describe_node_for_pin()
    nodes, rejection, after = 0, {}, state
    for desired in decode_manifests(manifest.encode(errors="surrogatepass"), "manifest").pods:
        pod = locate_device(desired, options.root).pod
        record = state.pods.get(pod.uid)
        if record is None or needs_new_cpus(managers, state.grants, record, pod, given):
            admit = partial(_admit_with_advice, node, pod)
            result = admit_again(managers, state, pod, admit)
            if record is not None and not result.admitted:
                rejection = {"message": format_cause(result.message), "hint": result.hint}
            before = nodes_of(charged_blocks(state.grants.memory, pod.uid))
            nodes = nodes_of(charged_blocks(result.grants.memory, pod.uid))
            nodes = 0 if nodes in (before, managers.machine.nodes_with_memory) else nodes
            if result.admitted:
                after = replace(state, grants=result.grants)
        else:
            after = preview_resize(node, state_manager.devices, record, pod, fingerprint=desired.fingerprint).state
    return {
        "nodes": format_list(nodes),
        "available": list(read_available(options).items()),
        "rejection": rejection,
        "warnings": describe_new_displacements(managers, state, after),
    }


def _admit_with_advice(node: AdmissionNode, pod: Pod, managers: Managers, state: State) -> AdmissionResult:
    node = replace(node, managers=managers, state=state)
    return advised(node, pod, admit_pod(node, pod))


def _lowers_memory_limit(record: PodRecord) -> bool:
    """Return whether the pod's cgroup may still have a higher memory limit than the pod requests."""
    actual = record.resize.actual or record.pod  # the larger of the old and the new size
    return actual.containers[0].resources.limits.get(MEMORY) != record.pod.containers[0].resources.limits.get(MEMORY)


def confirm_pod_pinned(
    pod: Pod,
    state_manager: StateManager,
    enforcement: Enforcement,
    problems: Sequence[Problem],
    given: Collection[str] = (),
) -> None:
    """Check that the pod is admitted with the requested resources, and that its systemd slice enforces the allocation.

    problems: the agent's current problems, which may explain why the manifest has no effect.
    given: the resources that `pinfold pin` was given.
    Raises AgentError if the check fails.
    """
    name, record = pod.namespaced_name, state_manager.state.pods.get(pod.uid)
    if record is not None and record.resize.state is ResizeState.PENDING and state_manager.mode is not Mode.RUNNING:
        raise PinRejectedError(f"pod {name} cannot be resized: {PAUSED_MESSAGE}", hint=PAUSED_HINT)
    if record is not None and (why := record.resize.error or record.resize.message):
        hint = advise_on_rejected_resize(pod)
        if record.resize.error and _lowers_memory_limit(record):
            hint = _MEMORY_HINT
        lacks_room = record.resize.state is ResizeState.DEFERRED
        message = f"pod {name} cannot be resized: {format_cause(why)}"
        raise PinRejectedError(message, hint=None if lacks_room else hint)
    key, target = ContainerCgroup(pod.uid, CONTAINER), state_manager.snapshot.enforcement_target
    slices = require_workload_slices(enforcement)
    if (
        record is None
        or not same_sizes(record.pod, pod)
        or needs_new_cpus(state_manager.managers, state_manager.state.grants, record, pod, given)
    ):
        failure = f"the agent has not applied the manifest of pod {name}"
    elif key not in slices.find() or any(pin.key == key for pin in enforcement.plan_writes(target)):
        failure = f"the allocation of pod {name} is not applied to {slices.slice_path(pod.uid).name}"
    else:
        return
    raise AgentError("; ".join((failure, *problems)), hint=_advise_on_failed_pin(state_manager.mode, problems))


def _advise_on_failed_pin(mode: Mode, problems: Sequence[Problem]) -> str:
    for problem in problems:
        if problem.kind is ProblemKind.NOT_READY and problem.remedy:
            return f"{problem.remedy}; run the command again when `pinfold status` shows `ready`"
    if mode is not Mode.RUNNING:
        return PAUSED_HINT
    return "see `pinfold status` and `journalctl -u pinfold` for the cause, then run the command again"
