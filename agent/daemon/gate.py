"""The start gate: the runtime delays a container's first instruction until its cpuset is applied.

A container that may get exclusive CPUs or NUMA memory is submitted to the loop, which pins it and reads its cgroup back; all
others start at once. The runtime always gets its response within a deadline. After a timeout the container starts unpinned, and
the next iteration pins it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import CancelledError
from pathlib import Path

from agent.daemon.starts import StartOutcome, StartRequest, own_settings
from agent.daemon.state import Snapshot
from agent.formats.nri import ContainerEvent, Event, NRIContainer, NRIError, Runtime
from agent.log import say
from agent.model.pod import QOSClass
from agent.node.nri import NRIClient
from agent.node.state.mode import Mode
from agent.policy.cgroups.names import ContainerCgroup
from agent.policy.cgroups.settings import Settings
from agent.policy.grants import holds
from agent.policy.managers import Managers
from agent.policy.reconcile.devices import is_awaiting
from agent.serve.series import Counters

_log = logging.getLogger("pinfold")


def may_hold(container: NRIContainer, managers: Managers) -> bool:
    """Return whether the container may get exclusive CPUs or memory nodes, and so must wait.

    Uses only what the runtime knows, because the pod may not be listed yet.
    """
    if container.qos is not QOSClass.GUARANTEED:
        return False
    whole = container.cpu_millis >= 1000 and container.cpu_millis % 1000 == 0
    return (
        managers.memory is not None
        or managers.gates.pod_level_resource_managers
        or (managers.cpu is not None and whole)
    )


class StartGate:
    """Handles the runtime's events in the NRI client's thread.

    snapshot: returns what is applied.
    submit: queues a start for the loop.
    wake: makes the pod sources poll and the loop reconcile.
    in_creation: apply the grant in CreateContainer, because the runtime writes the cgroups and must not be called meanwhile.
    """

    def __init__(
        self,
        path: Path,
        wait_seconds: float,
        snapshot: Callable[[], Snapshot],
        counters: Counters,
        submit: Callable[[StartRequest], None],
        wake: Callable[[], None],
        *,
        in_creation: bool = False,
    ) -> None:
        self._snapshot = snapshot
        self._counters = counters
        self._submit = submit
        self._wake = wake
        self._longest_wait = self._wait = wait_seconds
        self._in_creation = in_creation
        self._last: StartRequest | None = None
        self._logged: set[str] = set()  # connection errors since the last success
        self._client = NRIClient(path, self)
        self.instances: Mapping[str, ContainerCgroup] = {}
        """The runtime's containers, by their id."""
        self.problem = "NRI: not connected yet"
        """Why there is no connection, as a sentence; "" while there is one."""

    def start(self) -> None:
        """Start connecting; from then on containers wait for the loop."""
        self._client.start()

    def stop(self) -> None:
        """Let all containers start without waiting."""
        self._client.stop()

    # --- called by the client ---

    def connected(self, runtime: Runtime) -> Collection[Event]:
        self._wait = min(self._longest_wait, runtime.request_seconds / 2)
        self.problem = ""
        self._logged.clear()
        say(_log, logging.INFO, "NRI is connected", runtime=runtime, wait_seconds=f"{self._wait:g}")
        always = (Event.RUN_POD_SANDBOX, Event.STOP_CONTAINER, Event.STOP_POD_SANDBOX, Event.REMOVE_POD_SANDBOX)
        if self._in_creation:
            return (*always, Event.CREATE_CONTAINER)
        if runtime.wants_cpusets_at_creation:
            return (*always, Event.CREATE_CONTAINER, Event.UPDATE_CONTAINER, Event.START_CONTAINER)
        return (*always, Event.START_CONTAINER)

    def listed(self, containers: Sequence[NRIContainer]) -> None:
        self.instances = {each.id: _key(each) for each in containers}
        self._wake()  # some of them may have started while there was no connection

    def disconnected(self, error: NRIError) -> None:
        self.problem = f"NRI: {error}; containers start before their cpuset is applied"
        if str(error) not in self._logged:
            self._logged.add(str(error))
            say(_log, logging.WARNING, "NRI is not connected", error=error, hint=error.hint)

    def handle(self, event: ContainerEvent) -> Settings | None:
        container = event.container
        match event.event:
            case Event.RUN_POD_SANDBOX:
                # poll now, so that the pod is known before its containers start
                if event.qos is QOSClass.GUARANTEED and event.pod_uid not in self._snapshot().state.pods:
                    self._wake()
            case Event.START_CONTAINER if container is not None:
                self.instances = {**self.instances, container.id: _key(container)}
                self._start(container)
            case Event.CREATE_CONTAINER if container is not None:
                return self._create(container)
            case Event.UPDATE_CONTAINER if container is not None:
                return own_settings(self._snapshot(), _key(container))
            case Event.STOP_CONTAINER | Event.STOP_POD_SANDBOX | Event.REMOVE_POD_SANDBOX:
                if container is not None:
                    self.instances = {key: each for key, each in self.instances.items() if key != container.id}
                if holds(self._snapshot().state.grants, event.pod_uid):
                    self._wake()
        return None

    def _create(self, container: NRIContainer) -> Settings | None:
        snapshot = self._snapshot()
        if self._in_creation:
            self._start(container, pin=False)
        elif may_hold(container, snapshot.rules.managers) and not _is_decided(snapshot, container):
            self._wait_for_loop(container, pin=False)
        return own_settings(self._snapshot(), _key(container))

    def _start(self, container: NRIContainer, *, pin: bool = True) -> None:
        """Delay the container if necessary, and count the outcome."""
        began = time.monotonic()
        outcome = StartOutcome.SHARED
        snapshot = self._snapshot()
        if may_hold(container, snapshot.rules.managers) and snapshot.mode is not Mode.RELEASED:
            own = own_settings(snapshot, _key(container)) is not None
            if not _is_decided(snapshot, container) or (own and pin):
                outcome = self._wait_for_loop(container, pin=pin)
                self._counters.observe("pinfold_start_wait_seconds", time.monotonic() - began)
            elif own:
                # bypass the loop: it may be calling the runtime, which waits for this response
                outcome = StartOutcome.PINNED
        self._counters.add("pinfold_container_starts_total", outcome=outcome)
        if outcome in (StartOutcome.LATE, StartOutcome.UNKNOWN):
            why = "the loop was busy" if outcome is StartOutcome.LATE else "no pod source had listed its pod"
            say(
                _log,
                logging.WARNING,
                "a container starts unpinned",
                pod=container.pod,
                container=container.name,
                why=why,
            )

    def _wait_for_loop(self, container: NRIContainer, *, pin: bool) -> StartOutcome:
        last = self._last
        if last is not None and not last.pod_unknown and not last.response.done():
            return StartOutcome.LATE  # the loop is still busy, so this container would time out too
        request = StartRequest(_key(container), container.pod, time.monotonic() + self._wait, pin)
        self._last = request
        self._submit(request)
        try:
            return request.response.result(self._wait)
        except (TimeoutError, CancelledError):
            return StartOutcome.UNKNOWN if request.pod_unknown else StartOutcome.LATE


def _is_decided(snapshot: Snapshot, container: NRIContainer) -> bool:
    """Return whether the container's grant, or the lack of one, is known."""
    record = snapshot.state.pods.get(container.pod_uid)
    return record is not None and not is_awaiting(record.unplaced)


def _key(container: NRIContainer) -> ContainerCgroup:
    return ContainerCgroup(container.pod_uid, container.name, container.id)
