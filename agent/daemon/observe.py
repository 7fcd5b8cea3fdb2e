"""Collects the inputs of a decision: manifests, other pod sources, running containers, devices, free hugepages."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from agent.bounded_calls import BoundedCalls
from agent.daemon.enforcement import Enforcement
from agent.daemon.state import StateManager
from agent.kube.sources.manifests import Listing, ManifestDirectory
from agent.kube.sources.source import Feed, SourceView
from agent.log import say
from agent.model.pod import Pod
from agent.model.podresources import NO_DEVICES, NodeDevices, PassedDevices
from agent.model.state import PodProblem, ResizeState, State
from agent.node.cgroups.kubepods import Instances
from agent.node.state.mode import Mode
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.memorymanager.hugepages import asks_for_hugepages
from agent.policy.reconcile.beside_kubelet import admitted_by_kubelet
from agent.policy.reconcile.desired import MissingPods, ending
from agent.policy.reconcile.devices import is_awaiting
from agent.policy.reconcile.edits import keep_running
from agent.policy.reconcile.events import PodEvent, device_events
from agent.policy.reconcile.observation import DesiredPod, Observation
from agent.policy.resize.state import same_sizes
from agent.serve.health import Check, HealthChecks, SourceHealth

if TYPE_CHECKING:
    from agent.serve.podresources_upstream import Upstream

_log = logging.getLogger("pinfold")


@dataclass(frozen=True, slots=True)
class Listed:
    """What the sources say together. A pod that two of them list is one, as the first of them says.

    names: of all sources there are. silent: those that could not be read. running: pods of which a container runs by its status.
    deleted: pods of which a source has said that they are gone. heard: by source, the time of its last answer.
    """

    wanted: tuple[DesiredPod, ...] = ()
    names: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    instances: Mapping[str, ContainerCgroup] = field(default_factory=dict)
    running: frozenset[str] = frozenset()
    deleted: frozenset[str] = frozenset()
    heard: Mapping[str, float] = field(default_factory=dict)


class PodSources:
    """All pod sources beside the manifests as one. sources: the one that knows best first. health_checks: show their health."""

    def __init__(self, sources: Sequence[Feed], health_checks: HealthChecks) -> None:
        self._sources = tuple(sources)
        self._health_checks = health_checks
        self._said: dict[str, str] = {}

    def start(self, changed: Callable[[], None]) -> None:
        """Begin to follow them; `changed` is called in any thread."""
        for source in self._sources:
            source.start(changed)

    def stop(self) -> None:
        """Follow them no longer."""
        for source in self._sources:
            source.stop()

    def refresh(self) -> None:
        """Have those that poll do it now."""
        for source in self._sources:
            source.refresh()

    def poll(self) -> Listed:
        """What they say now; a fault is logged once."""
        views = {source.name: source.view() for source in self._sources}
        wanted: dict[str, DesiredPod] = {}
        instances: dict[str, ContainerCgroup] = {}
        for name, view in views.items():
            self._tell(name, view)
            for each in view.wanted:
                wanted.setdefault(each.pod.uid, each)
            instances.update(view.instances)
        return Listed(
            tuple(wanted.values()),
            frozenset(views),
            frozenset(name for name, view in views.items() if view.silent),
            instances,
            frozenset().union(*(view.running for view in views.values())),
            frozenset().union(*(view.deleted for view in views.values())),
            {name: view.heard for name, view in views.items()},
        )

    def problems(self) -> tuple[str, ...]:
        """Objects that cannot be used, one sentence each."""
        return tuple(problem for source in self._sources for problem in source.view().problems)

    def health(self) -> Mapping[str, SourceHealth]:
        """For the metrics: by source."""
        now = time.monotonic()
        views = {source.name: source.view() for source in self._sources}
        return {
            name: SourceHealth(not view.silent, now - view.heard if view.heard else None)
            for name, view in views.items()
        }

    def _tell(self, name: str, view: SourceView) -> None:
        fault = view.fault or ("" if view.synced else "has not answered yet")
        self._health_checks.set(f"source-{name}", Check(not fault, fault))
        text = "; ".join((view.fault, *view.problems)).strip("; ")
        if text == self._said.get(name, ""):
            return
        self._said[name] = text
        if text:
            say(_log, logging.ERROR if view.fault else logging.WARNING, "pod source", source=name, problem=text)
        else:
            say(_log, logging.INFO, "pod source recovered", source=name)


class DeviceWatch:
    """The devices that a kubelet gives to pods, and warnings if they are far from the pods' CPUs.

    Called by the daemon's loop. upstream: the kubelet's PodResources; None if it is not configured.
    """

    def __init__(
        self, state_manager: StateManager, upstream: Upstream | None = None, wait_seconds: float = 0.0
    ) -> None:
        self._state_manager = state_manager
        self._upstream = upstream
        self._wait = wait_seconds
        self._told: Mapping[str, PodProblem] = {}
        self._made: tuple[PassedDevices, State, NodeDevices] | None = None

    def seen(self) -> NodeDevices:
        """What the kubelet says of the devices of the pods that are here."""
        if self._upstream is None:
            return NO_DEVICES
        passed, state, answering = self._upstream.devices(), self._state_manager.state, self._upstream.answering
        made = self._made
        if made is None or made[0] is not passed or made[1] is not state or made[2].answering != answering:
            allocatable = passed.allocatable_nodes if self._upstream.known else None
            devices = NodeDevices(_by_uid(passed, state), allocatable, answering, self._wait, passed.uids)
            self._made = made = (passed, state, devices)
        return made[2]

    def tell(self, announce: Callable[[PodEvent], None]) -> None:
        """Say which pods' devices have turned out to be elsewhere since the last time. Devices move no pod."""
        before, self._told = self._told, self._state_manager.misaligned
        if before == self._told:
            return
        state = self._state_manager.state
        for uid, mark in self._told.items():
            if uid in state.pods and before.get(uid) != mark:
                pod = state.pods[uid].pod
                text = "devices on other NUMA nodes"
                say(_log, logging.WARNING, text, pod=pod.namespaced_name, uid=uid, message=mark.message)
        for event in device_events(before, self._told, state):
            announce(event)


def devices_awaited(state: State) -> bool:
    """Whether a pod waits for the kubelet to tell its devices."""
    return any(is_awaiting(record.unplaced) for record in state.pods.values())


def _by_uid(passed: PassedDevices, state: State) -> Mapping[str, Mapping[str, Mapping[str, tuple[int, ...]]]]:
    """A pod that came after the question was asked has no devices, whatever its name."""
    if not passed.nodes:
        return {}
    return {
        uid: passed.nodes[key]
        for uid, record in state.pods.items()
        if uid in passed.uids and (key := (record.pod.namespace, record.pod.name)) in passed.nodes
    }


_NO_MANIFESTS = Listing()  # where that source is not configured


class Observer:
    """Builds observations. Only the loop calls it, except for `health`.

    calls: bounds the wait for the manifests, whose disk may hang.
    started: returns the containers that the runtime has reported.
    refuse_growth: see `Inputs`.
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
        started: Callable[[], Instances] = dict,
        refuse_growth: Callable[[Sequence[tuple[Pod, Pod]]], Mapping[str, str]] | None = None,
    ) -> None:
        self._state_manager = state_manager
        self._enforcement = enforcement
        self.manifests: ManifestDirectory | None = None
        self._sources = sources
        self._devices = devices
        self._health_checks = health_checks
        self._unix_clock = unix_clock
        self._calls = calls
        self._started = started
        self._refuse_growth = refuse_growth
        self._listing = Listing()
        self._refused_edits: tuple[str, ...] = ()  # of manifests whose pods run on as they were
        self._manifests_read: float | None = None
        self._said = ""  # the problems of manifests that were last logged
        self._listed: set[str] = set()  # names of pods, here or wanted, that a source has listed since the start
        self._missing = MissingPods()
        self._ending: frozenset[str] = frozenset()  # pods that wait for their containers to stop
        self._quiet: tuple[Listing, State] | None = None  # what the last turn saw, if it had nothing to do

    def listing(self) -> Listing:
        """The manifests as they are now; the same listing where nothing has changed."""
        rules = self._state_manager.rules
        if rules.options.manifests is None:
            self.manifests = None
            return _NO_MANIFESTS
        if self.manifests is None or self.manifests.path != rules.options.manifests:
            self.manifests = ManifestDirectory(rules.options.manifests)
        self.manifests.pod_level_resources = rules.managers.gates.pod_level_resources
        if (
            self.manifests.on_device
        ):  # its names are in the kernel's memory, and a thread more would wake up every second
            return self.manifests.list()
        try:
            return self._calls.run("manifests", self.manifests.list)
        except TimeoutError as error:
            problem = f"{self.manifests.path}: {error.strerror}; pods known from there are kept"
            return Listing(self._listing.pods, (problem,), readable=False)

    def invalidate(self) -> None:
        """Record that an input has changed since the last observation."""
        self._quiet = None

    def nothing_new(self, listing: Listing) -> bool:
        """Whether a turn would find what the last one found. An idle agent stops here, however many pods it holds."""
        if self._quiet is None or self._state_manager.needs_reconcile:
            return False
        if self._quiet[0] is not listing or self._quiet[1] is not self._state_manager.state:
            return False
        self._manifests_read = time.monotonic()
        return True

    def settle(self, *, decided: bool) -> None:
        """A turn is over. decided: whether it had anything to do."""
        self._quiet = None if decided or self._ending else (self._listing, self._state_manager.state)

    def observe(self, listing: Listing) -> Observation:
        """Everything as it is now. Raises CgroupError."""
        self._quiet = None  # until this turn has ended
        self._listing = listing
        if listing.readable:
            self._manifests_read = time.monotonic()
        beside = self._sources.poll()
        self._enforcement.list_instances({**self._started(), **beside.instances})
        manager, is_paused = self._state_manager, self._state_manager.mode is not Mode.RUNNING
        pods, self._refused_edits = keep_running(
            manager.managers, manager.node, manager.state, listing.pods, is_paused=is_paused
        )
        self._tell_problems(listing)
        wanted = [*beside.wanted, *pods]
        wanted += self._unread(listing, wanted)
        silent = beside.silent if listing.readable else beside.silent | {"manifests"}
        self._ending = ending(self._state_manager.state, wanted, silent)
        fresh = [str(uuid.uuid4()) for each in listing.pods if not each.pod.uid]
        here = {record.pod.namespaced_name for record in self._state_manager.state.pods.values()}
        new = [each.pod for each in listing.pods if each.pod.namespaced_name not in here]
        return Observation(
            wanted,
            silent,
            self._alive(beside, wanted),
            fresh,
            self._unix_clock(),
            manager.rules.options.free_hugepages() if any(map(asks_for_hugepages, new)) else None,
            sources=beside.names if self.manifests is None else beside.names | {"manifests"},
            cgroups_seen=self._enforcement.hierarchy is not None,
            paused=is_paused,
            devices=self._devices.seen(),
            over_queue=self._refuse_growth(self._resizes(wanted)) if self._refuse_growth is not None else {},
        )

    def _resizes(self, wanted: Sequence[DesiredPod]) -> Sequence[tuple[Pod, Pod]]:
        """Pods with the sizes that they have and shall have. Without those that a kubelet admits, or that wait for room here."""
        records = {record.pod.namespaced_name: record for record in self._state_manager.state.pods.values()}
        found: list[tuple[Pod, Pod]] = []
        for each in wanted:
            record = records.get(each.pod.namespaced_name)
            if record is None or admitted_by_kubelet(each.source) or same_sizes(record.pod, each.pod):
                continue
            desired = record.resize.desired
            waits = (
                record.resize.state is ResizeState.DEFERRED and desired is not None and same_sizes(desired, each.pod)
            )
            if not waits:
                found.append((record.pod, each.pod))
        return found

    def refresh(self) -> None:
        """Have the sources that poll do it now."""
        self._sources.refresh()

    def problems(self) -> tuple[str, ...]:
        """What is wrong with the sources' objects, one sentence each."""
        return (*self._listing.problems, *self._listing.notes, *self._refused_edits, *self._sources.problems())

    def health(self) -> Mapping[str, SourceHealth]:
        """Every pod source by name, for the metrics."""
        health = dict(self._sources.health())
        if self.manifests is not None and self._manifests_read is not None:
            health["manifests"] = SourceHealth(self._listing.readable, time.monotonic() - self._manifests_read)
        return health

    def _alive(self, beside: Listed, wanted: Sequence[DesiredPod]) -> frozenset[tuple[str, str]]:
        """What still runs of the pods that are to end: (uid, container), with "" for the pod as such."""
        alive: set[tuple[str, str]] = set()
        if self._enforcement.hierarchy is None:
            missing = self._ending - beside.deleted
            missing = self._missing.alive(self._state_manager.state, wanted, missing, beside.heard, time.monotonic())
            alive.update((uid, "") for uid in missing)
        for uid in self._ending:
            alive.update((uid, name) for name in self._enforcement.alive(uid))
            if uid in beside.running:
                alive.add((uid, ""))
        return frozenset(alive)

    def _unread(self, listing: Listing, wanted: Sequence[DesiredPod]) -> Sequence[DesiredPod]:
        """Pods that hold a place here and whose file this process has never been able to read: a file that was broken while
        the agent was down must not end them."""
        records = self._state_manager.state.pods.values()
        held = {record.pod.namespaced_name for record in records}
        self._listed = {each.pod.namespaced_name for each in wanted} | (self._listed & held)
        if not listing.problems:
            return ()
        return [
            DesiredPod(record.resize.desired or record.pod, record.source, record.fingerprint)
            for record in records
            if record.source == "manifests" and record.pod.namespaced_name not in self._listed
        ]

    def _tell_problems(self, listing: Listing) -> None:
        problems = (*listing.problems, *listing.notes, *self._refused_edits)
        text = "; ".join(problems)
        if text != self._said:
            for problem in problems:
                say(_log, logging.ERROR, "manifest", problem=problem)
            self._said = text
        # a broken manifest is not the agent's fault: the message names it, and the agent stays ready
        self._health_checks.set("manifests", Check(listing.readable, text))
