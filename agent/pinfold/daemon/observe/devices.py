"""Tracks the devices that the kubelet assigns to the node's pods, as one input of the allocation decisions."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from pinfold.daemon.decide.state import StateManager
from pinfold.model.devices import NO_DEVICES, NodeDevices
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.model.state import PodProblem, State
from pinfold.model.text.plurals import format_count
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.podresources.values import PassedDevices
from pinfold.pods.desired import DesiredPod, may_have_devices
from pinfold.reconcile.devices.assigned import (
    DEVICES_ELSEWHERE,
    advance_waits,
    is_awaiting,
    requested_device_resources,
    requests_extended_resources,
)
from pinfold.support.log import log_event
lazy from pinfold.podresources.upstream import UpstreamPoller

_log = logging.getLogger("pinfold")


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceOptions:
    """The settings of a DeviceWatch."""

    wait_seconds: float = 0.0
    has_tokens: bool = False  # the device plugin is enabled
    why_not_read: str = ""  # why there is no upstream server, if the node has a kubelet
    get_kubelet_topology: Callable[[], tuple[str, str]] = lambda: ("", "")
    # returns the UIDs of the pods without an allocation whose containers the runtime has tried to create
    get_starting_pods: Callable[[], Collection[str]] = lambda: ()


class DeviceWatch:
    """Tracks the devices that the kubelet allocates, and warns if a pod's devices and CPUs are not NUMA-aligned.

    A pod's devices are remembered for as long as it exists, because a kubelet that has just started lists no pods.
    Used only by the reconcile loop.

    upstream: the kubelet's PodResources server; None if it is not configured.
    """

    def __init__(
        self, state_manager: StateManager, upstream: UpstreamPoller | None = None, options: DeviceOptions | None = None
    ) -> None:
        self._state_manager = state_manager
        self._upstream = upstream
        self._options = options or DeviceOptions()
        self._with_devices: frozenset[str] | None = None  # the pods of the last `follow_pods`
        self._reported: Mapping[str, PodProblem] = {}
        self._devices = replace(NO_DEVICES, error=self._options.why_not_read)

    def refresh(self) -> None:
        """Request the kubelet's devices now, if a pod is waiting for them."""
        if self._upstream is not None and any_pod_awaits_devices(self._state_manager.state):
            self._upstream.request_poll()

    def follow_pods(self, listed: Sequence[DesiredPod]) -> None:
        """Request the kubelet's devices now, if a pod that may have some was admitted or released."""
        if self._upstream is None:
            return
        pods, known = self._state_manager.state.pods, self._with_devices
        new = (each.pod.uid for each in listed if may_have_devices(each))
        self._with_devices = frozenset(uid for uid in (*(known or ()), *new) if uid in pods)
        if self._with_devices != known:
            self._upstream.request_poll()

    def get_pod_devices(
        self, now_seconds: float, finishing: frozenset[str] = frozenset(), *, is_kubelet_silent: bool = False
    ) -> NodeDevices:
        """Return the devices of the admitted pods, as the kubelet reports them.

        finishing: the UIDs of the pods that will end soon.
        is_kubelet_silent: whether a pod source that the kubelet serves is unreachable.
        """
        upstream, options, before = self._upstream, self._options, self._devices
        if upstream is None:
            return before
        if not upstream.is_enabled():
            return NO_DEVICES
        if not upstream.has_started_polling:  # a reload has set a topology policy
            upstream.request_poll()
        passed, state = upstream.devices(), self._state_manager.state
        tokens = _by_uid(passed.tokens, passed, state, before.tokens)
        others = frozenset[str]().union(*passed.tokens.values()).difference(*tokens.values())
        # A resource stays known, because its plugin registers again only some time after the kubelet has started.
        allocatable = {**dict.fromkeys(before.allocatable or (), ()), **passed.allocatable_nodes}
        policy, scope = options.get_kubelet_topology()
        devices = NodeDevices(
            _by_uid(passed.nodes, passed, state, before.pods),
            allocatable if upstream.has_responded else None,
            # a server that has never responded, beside a kubelet that does, will not respond soon
            upstream.is_reachable or upstream.has_responded or is_kubelet_silent,
            options.wait_seconds,
            passed.uids,
            error=upstream.error,
            tokens={**tokens, "": others} if others else tokens,
            finishing=frozenset(finishing & state.pods.keys()) if options.has_tokens else frozenset(),
            has_tokens=options.has_tokens,
            kubelet_policy=policy,
            kubelet_scope=scope,
        )
        is_down = is_kubelet_silent and not upstream.is_reachable
        began = advance_waits(
            before.wait_began, state, devices, options.get_starting_pods(), now_seconds, is_kubelet_down=is_down
        )
        if devices != before or began != before.wait_began:
            self._devices = replace(devices, wait_began=began)
        return self._devices

    def problems(self) -> tuple[Problem, ...]:
        """Return a problem if pods have CPU tokens although the device plugin is disabled."""
        pods = self._state_manager.state.pods
        names = [pods[uid].pod.namespaced_name for uid in self._devices.tokens if uid in pods]
        if self._options.has_tokens or not names:
            return ()
        problem = (
            f"{format_count(len(names), 'pod has', 'pods have')} {CPU_TOKENS}, such as {names[0]}, but devicePlugin is not set: "
            "its containers can restart only while an agent runs"
        )
        return (advise(problem, "recreate it without that request", ProblemKind.CPU_TOKENS, names),)

    def report_misaligned(self) -> None:
        """Log each pod whose devices are newly misaligned with its CPUs. An unknown alignment is not logged."""
        marks = self._state_manager.misaligned
        before, self._reported = self._reported, {k: v for k, v in marks.items() if v.reason == DEVICES_ELSEWHERE}
        if before == self._reported:
            return
        state = self._state_manager.state
        for uid, mark in self._reported.items():
            if uid in state.pods and before.get(uid) != mark:
                pod = state.pods[uid].pod
                text = "devices on other NUMA nodes"
                log_event(_log, logging.WARNING, text, pod=pod.namespaced_name, uid=uid, message=mark.message)


def any_pod_awaits_devices(state: State) -> bool:
    """Return whether any pod is waiting for the kubelet to report its devices."""
    return any(is_awaiting(record.unplaced) for record in state.pods.values())


def list_awaited_resources(state: State) -> set[str]:
    """Return the extended resources of the pods that are waiting for their devices."""
    waiting = (record.pod for record in state.pods.values() if is_awaiting(record.unplaced))
    return {*requested_device_resources(each) for pod in waiting for each in pod.containers}


def _by_uid[T](
    by_name: Mapping[tuple[str, str], T], response: PassedDevices, state: State, known: Mapping[str, T]
) -> dict[str, T]:
    """Return what the kubelet reported for each pod, keyed by UID, or else what is already known.

    The response is ignored for pods that were admitted after it, because it may describe an older pod with the same name.
    """
    found = {
        uid: each
        for uid, each in known.items()
        if uid in state.pods and requests_extended_resources(state.pods[uid].pod)
    }
    for uid, record in state.pods.items() if by_name else ():
        if uid in response.uids and (key := (record.pod.namespace, record.pod.name)) in by_name:
            found[uid] = by_name[key]
    return found
