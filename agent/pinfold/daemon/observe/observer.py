"""Collects the inputs of allocation decisions: pods from all sources, running containers, devices and free hugepages."""

import logging
import time
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.features import Features
from pinfold.daemon.observe.devices import DeviceWatch
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.kubepods import Instances
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.derived import find_changed_slices
from pinfold.model.problems import Problem
from pinfold.model.state import PodPhase, ResizeState, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.device_locality import locate_device
from pinfold.pods.lint.findings import LintFinding
from pinfold.pods.lint.ignored_keys import describe_ignored_keys
from pinfold.pods.sources.manifests import ManifestDirectory, ManifestListing
from pinfold.pods.sources.source import PodSourceRunner, SourceView
from pinfold.policies.grants import has_standalone_surplus, holds
from pinfold.policies.marks import awaits_replacement
from pinfold.policies.memorymanager.hugepages import FreeHugepages, asks_for_hugepages
from pinfold.policies.pods.host_workloads import is_host_workload
from pinfold.policies.pods.source_kinds import admitted_by_kubelet, source_traits
from pinfold.policies.resize.state import same_sizes
from pinfold.reconcile.beside_kubelet import find_applied_generations, is_static_pod, with_labels_of
from pinfold.reconcile.completeness import UnconfirmedPods
from pinfold.reconcile.handler_errors import contain_errors
from pinfold.reconcile.handlers import ask
from pinfold.reconcile.manifest_edits import describe_termination, keep_running
from pinfold.reconcile.observation import Observation, ReconciliationScope
from pinfold.reconcile.steps.reconciliation import Handlers
from pinfold.reconcile.unchanged_pods import UnchangedPodTracker
from pinfold.reconcile.wanted_pods import MissingPods, ending
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.servers.health import HealthCheckResult, HealthChecks, SourceHealth

_log = logging.getLogger("pinfold")


@dataclass(frozen=True, slots=True)
class MergedPods:
    """The pods of all pod sources, merged into one list.

    If several sources report the same pod, the first source takes precedence. However, the pod counts as terminated if any
    source reports that it has terminated. Its labels are those of the API server, where they are edited.
    """

    wanted: tuple[DesiredPod, ...] = ()
    names: frozenset[str] = frozenset()  # names of all configured sources
    unreachable: frozenset[str] = frozenset()  # sources that could not be read
    instances: Mapping[str, ContainerCgroup] = frozendict()  # by container id
    running: frozenset[str] = frozenset()  # pods whose status has a running container
    deleted: frozenset[str] = frozenset()  # pods whose deletion a source has reported
    last_response: Mapping[str, float] = frozendict()  # by source, on the monotonic clock
    finishing: frozenset[str] = frozenset()  # pods that any source shows as terminating, or as about to terminate


class PodSources:
    """Merges the pods from all sources other than the manifest directory.

    sources: the pod sources, in order of precedence.
    health_checks: the registry in which each source gets a health check.
    on_recovered: called when a source that was unreachable responds again.
    """

    def __init__(
        self,
        sources: Sequence[PodSourceRunner],
        health_checks: HealthChecks,
        on_recovered: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_recovered = on_recovered
        self._failing: set[str] = set()
        self._sources = tuple(sources)
        self._health_checks = health_checks
        self._logged: dict[str, str] = {}
        self._deleted: frozenset[str] = frozenset()  # deleted pods that another source still lists
        self._watched: Sequence[DesiredPod] = ()  # the API server's pods at the last poll

    def start(self, on_change: Callable[[], None], on_shared_change: Callable[[], None]) -> None:
        """Start the pod sources. They call one of these functions, from any thread; see `PodSourceRunner.start`."""
        for source in self._sources:
            source.start(on_change, on_shared_change)

    def stop(self) -> None:
        """Stop the sources."""
        for source in self._sources:
            source.stop()

    def refresh(self) -> None:
        """Make every pod source that uses polling fetch its pods now."""
        for source in self._sources:
            source.refresh()

    def poll(self) -> MergedPods:
        """Return the current pods of all sources, merged. Each source error is logged once."""
        views = {source.name: source.view() for source in self._sources}
        wanted: dict[str, DesiredPod] = {}
        instances: dict[str, ContainerCgroup] = {}
        ended: dict[str, DesiredPod | None] = {}
        finishing: set[str] = set()
        watch = _find_watch(views)
        kubelet_is_reachable = any(
            not source_traits(name).is_watch and not view.is_stale for name, view in views.items()
        )
        for name, view in views.items():
            self._report_health(name, view)
            ignores_static_pods = source_traits(name).is_watch and kubelet_is_reachable  # a mirror pod may be outdated
            for each in view.wanted:
                if (each.is_finishing or each.pod.terminating) and not is_static_pod(each.pod):
                    finishing.add(each.pod.uid)
                if each.pod.uid in wanted:
                    if each.terminal:
                        ended[each.pod.uid] = each
                    elif each.claims and _count_named_claims(each) > _count_named_claims(wanted[each.pod.uid]):
                        # the kubelet's copy of the pod's status may lack the names of generated claims
                        wanted[each.pod.uid] = replace(wanted[each.pod.uid], claims=each.claims)
                elif not (ignores_static_pods and is_static_pod(each.pod)):
                    wanted[each.pod.uid] = each
            instances.update(view.instances)
            ended.update(dict.fromkeys(view.deleted))
        if watch is not None and len(views) > 1:
            self._refresh_if_resized(watch.wanted, wanted)
            for each in watch.wanted:
                if (listed := wanted.get(each.pod.uid)) is not None and not each.terminal:
                    wanted[each.pod.uid] = with_labels_of(listed, each.pod)
        ended.update(dict.fromkeys(self._deleted))  # a source reports only its latest deletions
        # A polled source lags behind a watch, which may already show the replacement pod. Static pods are skipped
        # because they reuse their UID.
        ended = {uid: last for uid, last in ended.items() if uid in wanted and not is_static_pod(wanted[uid].pod)}
        self._deleted = frozenset(uid for uid, last in ended.items() if last is None)
        for uid, last in ended.items():
            if last is None:
                del wanted[uid]
            else:
                wanted[uid] = last
        return MergedPods(
            _in_order_of_binding(wanted, views),
            frozenset(views),
            frozenset(name for name, view in views.items() if view.is_stale),
            instances,
            frozenset().union(*(view.running for view in views.values())).difference(ended),
            frozenset().union(*(view.deleted for view in views.values())),
            {name: view.heard for name, view in views.items()},
            frozenset(finishing),
        )

    def _refresh_if_resized(self, watched: Sequence[DesiredPod], merged: Mapping[str, DesiredPod]) -> None:
        """Poll until the kubelet's list, which takes precedence, has each step of a resize that the watch shows."""
        changed, self._watched = watched[find_changed_slices(self._watched, watched)[1]], watched
        for each in changed:
            uid = each.pod.uid
            if uid in merged and not _have_same_resize(each, merged[uid]):
                self._refresh_until(partial(self._agree_on_resize, uid))

    def follow_resize(self, uid: str, has_new_cpus: bool) -> None:
        """After the runtime has updated a container, poll until its pod's resize is listed as accepted. Thread-safe.

        has_new_cpus: the update has another CPU request. Without that, it is no sign that a deferred resize was accepted.
        """
        outdated = (ResizeState.PENDING, ResizeState.DEFERRED) if has_new_cpus else (ResizeState.PENDING,)

        def is_answered() -> bool:
            listed = self.find_pod(uid)
            return listed is None or listed.resize.state not in outdated

        self._refresh_until(is_answered)

    def _refresh_until(self, is_listed: Callable[[], bool]) -> None:
        """One poll is not enough: the kubelet lists its own status only after the API server has sent that back to it."""
        for source in self._sources:
            source.refresh_until(is_listed)

    def _agree_on_resize(self, uid: str) -> bool:
        versions = list(self._iter_versions(uid))
        return all(_have_same_resize(versions[0], other) for other in versions[1:])

    def _iter_versions(self, uid: str) -> Iterator[DesiredPod]:
        return (each for source in self._sources for each in source.view().wanted if each.pod.uid == uid)

    def find_pod(self, uid: str) -> DesiredPod | None:
        """Look up a pod by UID in the latest data from the pod sources. Thread-safe."""
        return next(self._iter_versions(uid), None)

    def problems(self) -> tuple[Problem, ...]:
        """Return one problem message for each invalid object in the sources, and for each key of pods that has no effect."""
        views = [source.view() for source in self._sources]
        ignored_keys: dict[str, Sequence[LintFinding]] = {}
        for view in reversed(views):
            ignored_keys.update(view.ignored_keys)
        problems = [*view.problems for view in views]
        return (*problems, *describe_ignored_keys(ignored_keys))

    def health(self) -> Mapping[str, SourceHealth]:
        """Return the health of each source by name."""
        now = time.monotonic()
        views = {source.name: source.view() for source in self._sources}
        return {
            name: SourceHealth(not view.is_stale, now - view.heard if view.heard else None)
            for name, view in views.items()
        }

    def _report_health(self, name: str, view: SourceView) -> None:
        fault = view.fault or ("" if view.synced else "has not responded yet")
        self._health_checks.set(f"source-{name}", HealthCheckResult(not fault, fault))
        if view.fault:
            self._failing.add(name)
        elif name in self._failing:
            self._failing.remove(name)
            self._on_recovered()
        text = "; ".join((view.fault, *view.problems)).strip("; ")
        if text == self._logged.get(name, ""):
            return
        self._logged[name] = text
        if text:
            log_event(_log, logging.ERROR if view.fault else logging.WARNING, "pod source", source=name, problem=text)
        else:
            log_event(_log, logging.INFO, "pod source recovered", source=name)


def _have_same_resize(one: DesiredPod, other: DesiredPod) -> bool:
    """Compare only the progress and the sizes, because the kubelet adds annotations to its copy of a pod."""
    return (
        one.resize.state is other.resize.state
        and one.applied_generation == other.applied_generation
        and same_sizes(one.pod, other.pod)
        and same_sizes(one.resize.desired or one.pod, other.resize.desired or other.pod)
        and same_sizes(one.resize.actual or one.pod, other.resize.actual or other.pod)
    )


def _count_named_claims(desired: DesiredPod) -> int:
    return sum(bool(reference.claim) for reference in desired.claims)


def _find_watch(views: Mapping[str, SourceView]) -> SourceView | None:
    return next((view for name, view in views.items() if source_traits(name).is_watch), None)


def _in_order_of_binding(wanted: Mapping[str, DesiredPod], views: Mapping[str, SourceView]) -> tuple[DesiredPod, ...]:
    """Order the pods as the API server's watch has delivered them, between the static pods and those that it has not yet.

    A polled source cannot tell which of two new pods was bound first. The kubelet and the scheduler extender use that order.
    """
    watch = _find_watch(views)
    if len(views) == 1 or watch is None:
        return tuple(wanted.values())
    watched = {uid: wanted[uid] for each in watch.wanted if (uid := each.pod.uid) in wanted}
    static = {uid: each for uid, each in wanted.items() if uid not in watched and is_static_pod(each.pod)}
    return tuple((static | watched | dict(wanted)).values())


_NO_MANIFESTS = ManifestListing()  # used if no manifest directory is configured


class InputCollector:
    """Collects the inputs of each allocation decision. Used only by the reconcile loop, except for `health`.

    calls: applies a timeout to reading the manifests, whose disk may hang.
    get_runtime_containers: returns the containers that the runtime has reported.
    is_runtime_connected: returns whether those are current.
    """

    def __init__(
        self,
        state_manager: StateManager,
        enforcement: Enforcement,
        sources: PodSources,
        devices: DeviceWatch,
        health_checks: HealthChecks,
        unix_clock: Callable[[], float],
        calls: BoundedCalls,
        *,
        get_runtime_containers: Callable[[], Instances] = lambda: {},  # noqa: PIE807
        is_runtime_connected: Callable[[], bool] = lambda: False,
        features: Features | None = None,
    ) -> None:
        self._state_manager = state_manager
        self._enforcement = enforcement
        self.manifests: ManifestDirectory | None = None
        self.unreachable: frozenset[str] = frozenset()  # unreachable pod sources in the last observation
        self._sources = sources
        self._devices = devices
        self._health_checks = health_checks
        self._unix_clock = unix_clock
        self._calls = calls
        self._get_runtime_containers = get_runtime_containers
        self._is_runtime_connected = is_runtime_connected
        self._features = features or Features()
        self.handlers: Handlers = ()  # those with which to decide on the last observation
        self.has_waiting_pods = False  # whether a pod, an edit or a resize was not accepted in the last iteration
        self._listing = ManifestListing()
        self._rejected_edits: tuple[Problem, ...] = ()  # rejected manifest edits; their pods keep running unchanged
        self._terminations: Mapping[str, Problem] = {}  # by UID, of the pods that the next decision may terminate
        self._kept_unlisted: Sequence[str] = ()  # the pods that any invalid manifest may define
        self._manifests_read: float | None = None
        self._logged = ""  # the manifest problems that were last logged
        # names of restored pods that no source has listed since the agent started
        self._unlisted = {record.pod.namespaced_name for record in state_manager.state.pods.values()}
        self._steady = UnchangedPodTracker()
        self._missing = MissingPods()
        self._unconfirmed = UnconfirmedPods.from_initial_state(state_manager.state)
        self._terminating: frozenset[str] = frozenset()  # pods that wait for their containers to stop
        self._idle_inputs: tuple[ManifestListing, State] | None = (
            None  # the inputs of the last iteration, if it made no decision
        )

    def list_manifests(self) -> ManifestListing:
        """Return the pods in the manifest directory. If nothing has changed, the previous listing object is returned."""
        rules = self._state_manager.rules
        if rules.options.manifests is None:
            self.manifests = None
            return _NO_MANIFESTS
        if self.manifests is None or self.manifests.path != rules.options.manifests:
            self.manifests = ManifestDirectory(rules.options.manifests, queue_label=rules.options.queue_label)
        self.manifests.gates = rules.managers.gates
        self.manifests.locate_device = lambda pod: locate_device(pod, rules.options.root)
        if self.manifests.on_device:  # local disk: read in this thread, because a worker would add a wakeup per poll
            return self.manifests.list_pods()
        try:
            return self._calls.run("manifests", self.manifests.list_pods)
        except TimeoutError as error:
            problem = f"{self.manifests.path}: {error.strerror}; pods from this directory keep their allocations"
            return ManifestListing(self._listing.pods, (Problem(problem),), readable=False)

    def invalidate(self) -> None:
        """Record that an input has changed, so that the next reconcile iteration is not skipped."""
        self._idle_inputs = None

    def is_unchanged(self, listing: ManifestListing) -> bool:
        """Return whether the inputs are unchanged since the last iteration, and that iteration made no decision.

        Runs in constant time.
        """
        if self._idle_inputs is None or self._state_manager.needs_reconcile:
            return False
        if self._idle_inputs[0] is not listing or self._idle_inputs[1] is not self._state_manager.state:
            return False
        self._manifests_read = time.monotonic()
        return True

    def end_iteration(self, *, made_decisions: bool) -> None:
        """Record the end of a reconcile iteration. If it made no decisions, later ones are skipped until an input changes."""
        self._idle_inputs = None if made_decisions or self._terminating else (self._listing, self._state_manager.state)
        manager = self._state_manager
        is_resizing = bool(self._listing.pods) and any(record.resize.desired for record in manager.state.pods.values())
        self.has_waiting_pods = bool(manager.rejected or self._rejected_edits or is_resizing)

    def collect_inputs(self, listing: ManifestListing) -> Observation:
        """Return the current inputs for the allocation decisions. Raises CgroupError."""
        self._idle_inputs = None  # set again when this iteration ends
        self._listing = listing
        if listing.readable:
            self._manifests_read = time.monotonic()
        listed = self._sources.poll()
        self._enforcement.set_kubelet_containers({**self._get_runtime_containers(), **listed.instances})
        self._enforcement.running_containers = [*each.running_containers for each in listed.wanted]
        self._enforcement.set_generations(find_applied_generations(listed.wanted))
        self.unreachable = listed.unreachable
        now = self._unix_clock()
        is_kubelet_silent = any(not source_traits(name).is_watch for name in listed.unreachable)
        seen = Observation(
            listed.wanted,
            listed.unreachable if listing.readable else listed.unreachable | {"manifests"},
            now_seconds=now,
            sources=listed.names if self.manifests is None else listed.names | {"manifests"},
            cgroups_seen=self._enforcement.hierarchy is not None,
            paused=self._state_manager.mode is not Mode.RUNNING,
            devices=self._devices.get_pod_devices(now, listed.finishing, is_kubelet_silent=is_kubelet_silent),
        )
        seen = self._features.observe(self._state_manager.snapshot, seen, listing)
        return self._add_pods(seen, listed, listing)

    def _add_pods(self, seen: Observation, listed: MergedPods, listing: ManifestListing) -> Observation:
        """Add the manifests' pods, select the pods that need a decision, and read what that decision needs."""
        managers = self._state_manager.managers
        state = self._state_manager.state
        node = seen.describe_node(managers, self._state_manager.node_capacity, state)
        if listing.pods:
            node = replace(node, hugepages=self._state_manager.rules.options.reported_hugepages())

        def ask_handlers(handlers: Handlers) -> tuple[list[DesiredPod], list[str]]:
            pods, self._rejected_edits = keep_running(node, listing.pods, handlers)
            return pods, ask(handlers, lambda handler: handler.list_stopping(state)) or []

        (pods, stopping), self.handlers = contain_errors(self._features.handlers, ask_handlers)
        self._report_manifest_problems(listing)
        wanted = [*listed.wanted, *pods]
        kept = self._pods_of_unreadable_manifests(listing, wanted)
        self._kept_unlisted = [desired.pod.namespaced_name for desired in kept]
        wanted += kept
        scope = self._steady.select_pods_to_reconcile(managers, state, wanted)
        if stopping or seen.given_to_pin:
            scope = ReconciliationScope.for_all_pods(managers, state, wanted)
        in_scope = replace(state, pods={uid: state.pods[uid] for uid in scope.uids})
        self._terminating = ending(state, scope.wanted, seen.silent_sources, uids=scope.uids).union(stopping)
        descriptions = self._describe_terminations(self._terminating.difference(stopping))
        self._terminations = self._features.call("terminating pods", "describe", lambda: dict(descriptions)) or {}
        return replace(
            seen,
            wanted=wanted,
            scope=scope,
            alive=self._find_running_containers(listed, in_scope, scope.wanted),
            instances=self._list_instances(listed, state),
            fresh_uids=[str(uuid.uuid4()) for desired in scope.wanted if not desired.pod.uid],
            hugepages=self._read_free_hugepages(in_scope, scope.wanted),
            deleted=self._list_deleted_pods(listed, state),
        )

    def _list_deleted_pods(self, listed: MergedPods, state: State) -> tuple[str, ...]:
        """Return the UIDs of the deleted pods that still have an allocation or a name that another pod may need.

        A restarted agent has not seen the deletion. A pod that was terminating is deleted if the API server no longer lists it.
        """
        if not self._terminating:
            return ()
        is_watching = any(source_traits(name).is_watch for name in listed.names - listed.unreachable)
        listed_names = {each.pod.uid: each.pod.namespaced_name for each in listed.wanted}
        deleted = []
        for uid in sorted(self._terminating):
            is_deleted = uid in listed.deleted
            is_in_the_way = holds(state.grants, uid)
            if (record := state.pods.get(uid)) is not None:
                is_from_api_server = admitted_by_kubelet(record.source) and not is_static_pod(record.pod)
                was_terminating = record.phase is PodPhase.TERMINATING and uid not in listed_names
                is_deleted |= is_watching and is_from_api_server and was_terminating
                is_in_the_way |= is_deleted and record.pod.namespaced_name in listed_names.values()
            if is_deleted and is_in_the_way:
                deleted.append(uid)
        return tuple(deleted)

    def refresh_sources(self) -> None:
        """Make every pod source that uses polling fetch its pods now, and request the devices that pods wait for."""
        self._sources.refresh()
        self._devices.refresh()

    def problems(self) -> tuple[Problem, ...]:
        """Return one message for each problem with a manifest or with an object from another pod source, or with devices."""
        listing = self._listing
        # if the directory is unreadable, its failing health check has these messages
        manifests: list[Problem] = []
        if listing.readable:
            manifests += (problem.with_pods(self._kept_unlisted) for problem in listing.problems)
            manifests += (*listing.notes, *self._rejected_edits)
            for uid, problem in self._terminations.items():
                record = self._state_manager.state.pods.get(uid)
                if record is not None and record.phase is PodPhase.TERMINATING:  # a failed handler postpones that
                    manifests.append(problem)
        return (*manifests, *self._sources.problems(), *self._devices.problems())

    def add_manifest_files(self, problem: Problem) -> Problem:
        """Return the problem with the manifests of its pods, unless it has files of its own."""
        paths = self._listing.files
        files = problem.files or dict.fromkeys(paths[pod] for pod in problem.pods if pod in paths)
        return Problem(problem, problem.kind, problem.pods, files=files, remedy=problem.remedy)

    def _describe_terminations(self, uids: Iterable[str]) -> Iterator[tuple[str, Problem]]:
        """Name the processes of `pinfold exec` for which these pods wait. Raises CgroupError."""
        cgroups = self._enforcement.exec_cgroups
        for uid in sorted(uids):
            record = self._state_manager.state.pods.get(uid)
            if cgroups is None or record is None or record.source != "manifests" or is_host_workload(uid):
                continue
            pids: list[int] = []
            for container in self._enforcement.own.list_running_containers(uid):
                pids += filter(
                    None, cgroups.list_pids(ContainerCgroup(uid, container))
                )  # 0 is in another PID namespace
            name = record.pod.namespaced_name
            if pids:
                yield uid, describe_termination(name, pids, is_recreated=name in self._listing.files)

    def health(self) -> Mapping[str, SourceHealth]:
        """Return the health of each pod source by name."""
        health = dict(self._sources.health())
        if self.manifests is not None and self._manifests_read is not None:
            health["manifests"] = SourceHealth(self._listing.readable, time.monotonic() - self._manifests_read)
        return health

    def _find_running_containers(
        self, merged_pods: MergedPods, state: State, desired_pods: Sequence[DesiredPod]
    ) -> frozenset[tuple[str, str]]:
        """Return the containers that are running or may be restarted, of the pods whose decisions depend on that.

        Each item is a (pod UID, container name) pair. An empty container name stands for the whole pod.
        """
        self._unconfirmed = self._unconfirmed.apply_pod_list(
            self._state_manager.state,
            merged_pods.wanted,
            merged_pods.unreachable,
            merged_pods.last_response,
            time.monotonic(),
        )
        alive = {(uid, "") for uid in self._unconfirmed.uids - merged_pods.deleted}
        if self._enforcement.hierarchy is None:
            missing = self._terminating - merged_pods.deleted
            missing = self._missing.alive(state, desired_pods, missing, merged_pods.last_response, time.monotonic())
            alive.update((uid, "") for uid in missing)
        uids = set(self._terminating)
        for uid, record in state.pods.items():
            if awaits_replacement(record) or has_standalone_surplus(self._state_manager.managers, state.grants, record):
                uids.add(uid)
        for uid in uids:
            alive.update((uid, name) for name in self._enforcement.find_running_containers(uid))
            if uid in merged_pods.running:
                alive.add((uid, ""))
        return frozenset(alive)

    def _list_instances(self, listed: MergedPods, state: State) -> Mapping[tuple[str, str], Sequence[str]]:
        """Return `Observation.instances`. A pod's status lags behind the runtime, even after a reboot."""
        instances: dict[tuple[str, str], Sequence[str]] = {}
        for key in listed.instances.values():
            instances[key.pod, key.container] = ()
        is_connected = self._is_runtime_connected()
        for key in self._get_runtime_containers().values() if is_connected else self._enforcement.running_containers:
            instances[key.pod, key.container] = (key.instance,)
        for uid, record in state.pods.items():
            if admitted_by_kubelet(record.source) or (record.phase is PodPhase.ADMITTED and not is_host_workload(uid)):
                continue
            for container in record.pod.containers:
                with suppress(CgroupError):  # a pass over the cgroups reports it
                    pids = self._enforcement.own.list_pids(ContainerCgroup(uid, container.name))
                    instances[uid, container.name] = list(map(str, pids))
        return instances

    def _read_free_hugepages(self, state: State, wanted: Sequence[DesiredPod]) -> FreeHugepages | None:
        """Read the free hugepages, if a pod that has not started waits for an allocation of them."""
        placed = {record.pod.namespaced_name: uid for uid, record in state.pods.items() if record.unplaced is None}
        for desired in wanted:
            uid = placed.get(desired.pod.namespaced_name)
            is_placed = uid is not None and desired.pod.uid in ("", uid)
            if not (is_placed or desired.running or desired.terminal) and asks_for_hugepages(desired.pod):
                hugepages = self._state_manager.rules.options.free_hugepages()
                running = frozenset(other.pod.uid for other in wanted if other.running)
                return None if hugepages is None else replace(hugepages, running=running)
        return None

    def _pods_of_unreadable_manifests(
        self, listing: ManifestListing, desired_pods: Sequence[DesiredPod]
    ) -> Sequence[DesiredPod]:
        """Return the saved pods whose manifests may have become invalid while the agent was down.

        These pods are retained, because an invalid file must not terminate them. A pod is no longer returned once a pod source
        has reported it since startup.
        """
        if not self._unlisted:
            return ()
        records = self._state_manager.state.pods.values()
        self._unlisted &= {record.pod.namespaced_name for record in records}
        self._unlisted -= {each.pod.namespaced_name for each in desired_pods}
        if not listing.problems:
            return ()
        return [
            DesiredPod(record.resize.desired or record.pod, record.source, record.fingerprint)
            for record in records
            if record.source == "manifests" and record.pod.namespaced_name in self._unlisted
            if record.phase is not PodPhase.TERMINATING
        ]

    def _report_manifest_problems(self, listing: ManifestListing) -> None:
        problems = (*listing.problems, *listing.notes, *self._rejected_edits)
        text = "; ".join(problems)
        if text != self._logged:
            for problem in problems:
                log_event(_log, logging.ERROR, "manifest", problem=problem)
            self._logged = text
        # a broken manifest is not the agent's fault: the message names it, and the agent stays ready
        self._health_checks.set("manifests", HealthCheckResult(listing.readable, text))
