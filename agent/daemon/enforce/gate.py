"""The start gate: an NRI plugin that makes the runtime delay a container's start until its cpuset is applied.

On StartContainer, the reconcile loop writes the container's cgroup and verifies it. Containers in the shared pool are delayed
too, because they could inherit exclusive CPUs from their parent cgroups (after a boot, or in a Guaranteed pod).

The plugin must respond to the runtime within a deadline. On timeout, the container starts unpinned and is pinned in the next
iteration. A container that has to wait for free CPUs is rejected on CreateContainer instead, and the kubelet retries it.

A sandboxed container has no cgroup on the host, so its cpuset is added to its spec on CreateContainer and UpdateContainer.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import CancelledError
from dataclasses import dataclass
from pathlib import Path

from agent.daemon.decide.state import Snapshot
from agent.daemon.decide.target import compute_cgroup_intents
from agent.daemon.enforce.sandboxes import sandbox_settings
from agent.daemon.enforce.starts import (
    StartOutcome,
    StartRequest,
    exclusive_cgroup_settings,
    has_allocation_decision,
    start_outcome,
)
from agent.formats.protocols.nri import ContainerEvent, CreationRejectedError, Event, NRIContainer, NRIError, Runtime
from agent.log import log_event
from agent.model.cpuset import CPUSet
from agent.model.derived import without_key
from agent.model.pod import QOSClass
from agent.model.problems import Problem
from agent.node.nri import NRIClient
from agent.node.state.mode import Mode
from agent.policy.cgroups.added_cpus import record_added_cpus
from agent.policy.cgroups.intents import AddedCPUs, Intent
from agent.policy.cgroups.names import CgroupKey, ContainerCgroup
from agent.policy.cgroups.sandboxes import is_sandboxed_handler
from agent.policy.cgroups.settings import NO_LIMIT, Settings
from agent.policy.cgroups.spec_quotas import keep_newer_quota, without_own_quota
from agent.policy.grants import holds
from agent.policy.pods.required_plugins import Validator, advise_on_validator
from agent.policy.reconcile.adoption import Running
from agent.policy.reconcile.holding import (
    SHARE,
    can_get_exclusive_resources,
    container_start_delay_reason,
    has_other_cpu_request,
    needs_cpuset_before_start,
)
from agent.policy.reconcile.observation import DesiredPod
from agent.process.own_weight import raise_own_cpu_weight
from agent.serve.series import Counters

_log = logging.getLogger("pinfold")
_POLL_SECONDS = 0.1  # while a container waits for the status of its resize


@dataclass(frozen=True, slots=True, kw_only=True)
class GateOptions:
    """The `enforcement.nri` settings, and the other settings that affect container starts."""

    socket: Path
    wait_seconds: float
    startup_seconds: float = 0.0
    required: bool = False
    unplaced: str = SHARE
    # pin during CreateContainer, because the runtime writes the cgroups and must not be called from an NRI event
    in_creation: bool = False
    # In an update by the runtime, systemd applies the cpuset that it last loaded, or clears it (Linux 7.0 and later). So add the
    # cpuset to the updates of pinned pods, and pin every container again afterwards.
    after_update: bool = False
    sandboxed_handlers: Collection[str] = ()  # the patterns of `enforcement.sandboxedHandlers`
    # whether `agent.daemon.enforce.sandboxes` updates the specs when the shared pool changes
    updates_sandboxes: bool = False


class StartGate:
    """The NRI plugin that delays container starts until their cpusets are applied.

    Its handlers run in the NRI client's thread. Other threads may read the public attributes.

    get_snapshot: returns the applied state, rules and mode.
    submit_request: queues a container start request for the reconcile loop.
    wake: triggers a poll of the pod sources and a reconcile iteration.
    poll: triggers only the poll. An iteration follows if the pods have changed.
    find_pod: looks up a pod in the pod sources by UID.
    """

    def __init__(
        self,
        options: GateOptions,
        get_snapshot: Callable[[], Snapshot],
        counters: Counters,
        submit_request: Callable[[StartRequest], None],
        wake: Callable[[], None],
        poll: Callable[[], None],
        find_pod: Callable[[str], DesiredPod | None],
    ) -> None:
        self.options = options
        self._get_snapshot = get_snapshot
        self._counters = counters
        self._submit = submit_request
        self._wake = wake
        self._poll = poll
        self._find_pod = find_pod
        self._wait = options.wait_seconds
        self._runtime: Runtime | None = None  # the runtime of the current connection attempt
        self._validates = False  # whether the current connection attempt subscribes to NRI validation events
        self._skip_validation = False  # whether the next connection attempt omits NRI validation events
        # the oldest unhandled start request, or the newest request if all are handled
        self._last: StartRequest | None = None
        self._logged: set[str] = set()  # connection errors since the last success
        self._held: frozenset[str] = frozenset()  # pods whose rejection was logged
        self._created_with: dict[str, Settings] = {}  # the specs of sandboxed containers that have not started, by ID
        self._client = NRIClient(options.socket, self)
        self._is_started = False
        self.postponed: Mapping[CgroupKey, Intent] = {}  # `Enforcement.postponed`, which an update must not undo
        self.instances: Mapping[str, ContainerCgroup] = {}
        """The runtime's containers, keyed by container ID."""
        self.starting: frozenset[str] = frozenset()
        """IDs of the created containers whose start the plugin has not seen. It misses one that began before it connected."""
        self.created: frozenset[str] = frozenset()
        """UIDs of the pods that had no allocation yet when the runtime called CreateContainer."""
        self.started_before_resize: Mapping[str, NRIContainer] = {}
        """The containers that started with a CPU request that no pod source had reported yet, by ID."""
        self.pinned_starts: frozenset[ContainerCgroup] = frozenset()
        """For each container of the Guaranteed pods, its last run that started on the intended CPUs."""
        self.added_cpus: AddedCPUs = {}
        """See `agent.policy.cgroups.added_cpus`."""
        self.validator = Validator.DISCONNECTED
        self.is_connected = False
        self.problem: str = Problem("NRI: not connected yet", remedy="if this lasts, check the runtime's log")
        """The reason why containers may start unpinned; empty if the gate is working."""

    def start(self) -> None:
        """Connect to the runtime. From then on, container starts wait for the reconcile loop."""
        self._is_started = True
        self._client.start()

    def assume_added_cpus(self, running: Running) -> None:
        """Before `start`, take the added CPUs from the cgroups, so that the first pass does not remove them."""
        if not self._is_started:
            cpusets: dict[tuple[str, str], CPUSet] = {}
            for uid, containers in running.containers.items():
                cpusets |= {(uid, name): observed.cpus for name, observed in containers.items()}
            self.added_cpus = record_added_cpus({}, self._get_snapshot().state, cpusets)

    def stop(self) -> None:
        """Disconnect from the runtime, so that containers start without waiting."""
        self._client.stop()

    # --- called by the client ---

    def on_connected(self, runtime: Runtime) -> Collection[Event]:
        self._runtime, self._wait = runtime, min(self.options.wait_seconds, runtime.request_seconds / 2)
        events = [Event.RUN_POD_SANDBOX, Event.STOP_POD_SANDBOX, Event.REMOVE_POD_SANDBOX]
        events += [Event.CREATE_CONTAINER, Event.POST_UPDATE_CONTAINER, Event.STOP_CONTAINER, Event.REMOVE_CONTAINER]
        if not self.options.in_creation:
            events.append(Event.START_CONTAINER)
        if self._keeps_cpuset_on_update or self.options.sandboxed_handlers:
            events.append(Event.UPDATE_CONTAINER)
        self._validates = runtime.supports_validating_plugins and not self._skip_validation
        if self._validates:
            events.append(Event.VALIDATE_CONTAINER_ADJUSTMENT)
        return events

    def on_containers_listed(self, containers: Sequence[NRIContainer]) -> None:
        runtime, validates = self._runtime, self._validates
        self.instances = {each.id: _to_container_cgroup(each) for each in containers}
        self.starting = frozenset(each.id for each in containers if each.is_created and not self.options.in_creation)
        self._confirm_added_cpus(containers)
        self.problem = ""
        if self.options.required and not validates:
            message = f"NRI: {runtime} does not support required plugins, which need containerd 2.2 or CRI-O 1.34"
            self.problem = Problem(message, remedy="upgrade it, or unset enforcement.nri.required")
        self.validator = Validator.UNKNOWN if validates else Validator.UNSUPPORTED
        self.is_connected = True
        self._logged.clear()
        log_event(
            _log, logging.INFO, "NRI is connected", runtime=runtime, wait_seconds=f"{self._wait:g}", validates=validates
        )
        self._wake()  # some containers may have started while the plugin was disconnected

    def _confirm_added_cpus(self, containers: Sequence[NRIContainer]) -> None:
        """Keep only the CPUs that the specs have too. A cgroup also has others if its container started unpinned."""
        confirmed = {}
        for container in containers:
            if added := self.added_cpus.get(container.pod_uid, {}).get(container.name):
                confirmed[container.pod_uid, container.name] = added & container.cpus
        self.added_cpus = record_added_cpus({}, self._get_snapshot().state, confirmed)

    def on_disconnected(self, error: NRIError) -> None:
        # a runtime with an older NRI than its version suggests closes the connection right after the subscription
        self._skip_validation = self._validates and not self.is_connected
        self._runtime, self._validates, self.is_connected, self.starting = None, False, False, frozenset()
        self.validator = Validator.DISCONNECTED
        self._created_with.clear()
        self.problem = Problem(f"NRI: {error}; containers start before their cpuset is applied", remedy=error.hint)
        if str(error) not in self._logged:
            self._logged.add(str(error))
            log_event(_log, logging.WARNING, "NRI is not connected", error=error, hint=error.hint)

    def handle_event(self, event: ContainerEvent) -> Settings | None:
        container = event.container
        match event.event:
            case Event.RUN_POD_SANDBOX:
                raise_own_cpu_weight()
                # poll now, so that the pod is known before its containers start
                if event.qos is QOSClass.GUARANTEED and event.pod_uid not in self._get_snapshot().state.pods:
                    self._poll()
            case Event.CREATE_CONTAINER if container is not None:
                return self._handle_create_container(container)
            case Event.START_CONTAINER if container is not None:
                self.instances = {**self.instances, container.id: _to_container_cgroup(container)}
                self.starting |= {container.id}
                spec = {(container.pod_uid, container.name): container.cpus}
                self.added_cpus = record_added_cpus(self.added_cpus, self._get_snapshot().state, spec)
                self._record_start(container, self._pin_before_start(container))
            case Event.VALIDATE_CONTAINER_ADJUSTMENT:
                self._record_validator(Validator.ENABLED if event.has_validator else Validator.DISABLED)
            case Event.UPDATE_CONTAINER if container is not None:
                return self._handle_update_container(container)
            case Event.POST_UPDATE_CONTAINER if container and event.pod_uid in self._get_snapshot().state.pods:
                self._follow_update(container)
            case Event.REMOVE_CONTAINER if container is not None:
                self.starting -= {container.id}
                self._created_with.pop(container.id, None)
                self.started_before_resize = without_key(self.started_before_resize, container.id)
            case Event.STOP_CONTAINER | Event.STOP_POD_SANDBOX | Event.REMOVE_POD_SANDBOX:
                if container is not None:
                    self.instances = without_key(self.instances, container.id)
                if event.event is Event.REMOVE_POD_SANDBOX:
                    self.created, self._held = self.created - {event.pod_uid}, self._held - {event.pod_uid}
                if holds(self._get_snapshot().state.grants, event.pod_uid):
                    self._wake()
        return None

    def _record_validator(self, validator: Validator) -> None:
        """The validator can change only with a restart of the runtime, and so with a new connection."""
        is_new = validator is not self.validator
        self.validator = validator
        if is_new and validator is Validator.DISABLED and self.options.required:
            message = f"NRI: the validator of {self._runtime} is disabled, so containers do not wait for the agent"
            self.problem = Problem(message, remedy=advise_on_validator(str(self._runtime)))
            self._wake()

    def describe_runtime(self) -> dict[str, str]:
        """Return the runtime and the state of its validator, for the status."""
        return {"runtime": str(self._runtime or ""), "validator": str(self.validator)}

    def _follow_update(self, container: NRIContainer) -> None:
        """Nothing waits for the loop here, because the loop itself may have requested the update."""
        snapshot = self._get_snapshot()
        key = _to_container_cgroup(container)
        settings = None if self.options.in_creation else exclusive_cgroup_settings(snapshot, key)
        has_unwanted_quota = settings is not None and settings.quota_us == NO_LIMIT
        if has_unwanted_quota or self.options.after_update:
            self._submit(StartRequest(key, container.pod, 0.0, needs_decision=False))
        # With a higher memory limit, the container could fill its NUMA nodes before the next poll.
        if holds(snapshot.state.grants, container.pod_uid):
            self._wake()

    @property
    def _sets_cpuset_in_spec(self) -> bool:
        """Whether the cpuset is added to the container's spec at creation.

        If so, the plugin must also handle UpdateContainer, because the runtime reapplies that cpuset on every resize.
        """
        return self.options.required or (self._runtime is not None and self._runtime.wants_cpusets_at_creation)

    @property
    def _keeps_cpuset_on_update(self) -> bool:
        return (self._sets_cpuset_in_spec or self.options.after_update) and not self.options.in_creation

    def _is_sandboxed(self, container: NRIContainer) -> bool:
        return is_sandboxed_handler(container.runtime_handler, self.options.sandboxed_handlers)

    def _get_sandbox_settings(self, container: NRIContainer) -> Settings | None:
        """Return the settings to put in the spec of a sandboxed container, if any."""
        snapshot = self._get_snapshot()
        if snapshot.mode is Mode.RELEASED or container.qos is None:
            return None
        if not self.options.updates_sandboxes and not holds(snapshot.state.grants, container.pod_uid):
            return None  # the pod's cgroup follows the shared pool, and the spec would not
        return without_own_quota(sandbox_settings(snapshot.enforcement_target, _to_container_cgroup(container)))

    def _handle_update_container(self, container: NRIContainer) -> Settings | None:
        """Handle UpdateContainer, and return the settings that override those of the update, if any."""
        snapshot = self._get_snapshot()
        record = snapshot.state.pods.get(container.pod_uid)
        if record is None:
            return None  # a pod that is not adopted yet keeps the CPUs that it has
        if self._is_sandboxed(container):
            settings = self._get_sandbox_settings(container)
            # Kata would give no vCPUs to the other containers, unless they get their quotas back too.
            if settings is None or (len(record.pod.containers) > 1 and not self.options.updates_sandboxes):
                return settings
            return keep_newer_quota(settings, record, container.name, container.quota_us)
        if not self._keeps_cpuset_on_update:
            return None
        key = _to_container_cgroup(container)
        settings = exclusive_cgroup_settings(snapshot, key, include_shared=self.options.after_update)
        if settings is None:
            if not container.cpus or snapshot.mode is Mode.RELEASED:
                return None
            # The runtime would reapply the CPUs of an earlier allocation, which may be another pod's by now.
            return Settings(compute_cgroup_intents(snapshot.enforcement_target).of(key).settings.cpus)
        mems = settings.mems
        if mems and (kept := self.postponed.get(key)):
            mems |= kept.settings.mems or 0
        added = (
            self.added_cpus.get(container.pod_uid, {}).get(container.name, CPUSet()) - snapshot.state.grants.cpu.held
        )
        return Settings(settings.cpus and settings.cpus | added, mems)

    def _handle_create_container(self, container: NRIContainer) -> Settings | None:
        """Handle CreateContainer, and return the settings to put in the container's spec, if any.

        Raises CreationRejectedError if the container must wait for exclusive CPUs.
        """
        snapshot, key, outcome = self._get_snapshot(), _to_container_cgroup(container), None
        in_creation = self.options.in_creation
        if can_get_exclusive_resources(container.qos, snapshot.rules.managers) and snapshot.mode is not Mode.RELEASED:
            record = snapshot.state.pods.get(key.pod)
            if record is None or record.unplaced is not None:
                self.created |= {key.pod}
                # Wait for the reconcile loop only if the pod has no decision yet. The loop may be blocked in a runtime
                # call that is waiting for this response.
                if not in_creation or not has_allocation_decision(snapshot.state, key.pod):
                    outcome = self._wait_for_reconcile_loop(container, pin=False)
                self._reject_if_unplaced(container)
            else:
                self._wait_for_resize(container, self._wait)
        snapshot = self._get_snapshot()
        if in_creation:
            self._record_start(container, outcome or start_outcome(snapshot, key))
        else:
            self.starting |= {container.id}
        if self._is_sandboxed(container):
            settings = self._get_sandbox_settings(container)
            self._created_with[container.id] = settings or Settings()
            return settings
        return (
            exclusive_cgroup_settings(snapshot, key, include_shared=in_creation)
            if in_creation or self._sets_cpuset_in_spec
            else None
        )

    def _reject_if_unplaced(self, container: NRIContainer) -> None:
        """Raise CreationRejectedError if the container must wait until its pod is allocated exclusive CPUs."""
        snapshot, uid = self._get_snapshot(), container.pod_uid
        record, listed = snapshot.state.pods.get(uid), self._find_pod(uid)
        managers, default = snapshot.rules.managers, self.options.unplaced
        if reason := container_start_delay_reason(managers, record, listed, default, is_restart=container.is_restart):
            self._counters.add("pinfold_container_starts_total", outcome=StartOutcome.HELD)
            if uid not in self._held:
                self._held |= {uid}
                log_event(
                    _log,
                    logging.WARNING,
                    "a container is held",
                    pod=container.pod,
                    container=container.name,
                    why=reason,
                )
            raise CreationRejectedError(reason)

    def _awaits_resize(self, container: NRIContainer) -> bool:
        """Return whether the container has a size that the agent does not know yet, as with `resizePolicy: RestartContainer`."""
        snapshot = self._get_snapshot()
        if snapshot.mode is Mode.RELEASED or not can_get_exclusive_resources(container.qos, snapshot.rules.managers):
            return False
        return has_other_cpu_request(snapshot.state.pods.get(container.pod_uid), container.name, container.cpu_millis)

    def _wait_for_resize(self, container: NRIContainer, seconds: float) -> None:
        """Poll the pod sources until the container's new size is saved, or for this long."""
        deadline = time.monotonic() + seconds
        while self._awaits_resize(container) and (left := deadline - time.monotonic()) > 0:
            self._wake()
            time.sleep(min(left, _POLL_SECONDS))

    def _pin_before_start(self, container: NRIContainer) -> StartOutcome:
        snapshot = self._get_snapshot()
        if snapshot.mode is Mode.RELEASED or not needs_cpuset_before_start(
            container.qos, snapshot.rules.managers, snapshot.state.grants
        ):
            return StartOutcome.SHARED
        return self._wait_for_reconcile_loop(container, pin=True)

    def _record_start(self, container: NRIContainer, outcome: StartOutcome) -> None:
        self.starting -= {container.id}
        if self._awaits_resize(container):
            self.started_before_resize = {**self.started_before_resize, container.id: container}
            outcome = StartOutcome.UNKNOWN
        self._counters.add("pinfold_container_starts_total", outcome=outcome)
        if container.qos is QOSClass.GUARANTEED and outcome in (StartOutcome.PINNED, StartOutcome.SHARED):
            pods, started = self._get_snapshot().state.pods, _to_container_cgroup(container)
            others = (key for key in self.pinned_starts if (key.pod, key.container) != (started.pod, started.container))
            self.pinned_starts = frozenset({started, *(key for key in others if key.pod in pods)})
        if outcome in (StartOutcome.LATE, StartOutcome.UNKNOWN):
            why = (
                "timed out waiting for the reconcile loop"
                if outcome is StartOutcome.LATE
                else "no pod source has reported the pod or its resize yet"
            )
            log_event(
                _log,
                logging.WARNING,
                "a container starts unpinned",
                pod=container.pod,
                container=container.name,
                why=why,
            )
        if outcome in (StartOutcome.LATE, StartOutcome.UNKNOWN, StartOutcome.FAILED):
            self._wake()

    def _wait_for_reconcile_loop(self, container: NRIContainer, *, pin: bool) -> StartOutcome:
        began, last = time.monotonic(), self._last
        if last is not None and not last.pod_unknown and not last.response.done() and began > last.due + self._wait:
            return StartOutcome.LATE  # the loop is stuck: do not delay every container of the node
        self._wait_for_resize(container, self._wait / 2)  # the rest is for the cgroup
        needs_decision = can_get_exclusive_resources(container.qos, self._get_snapshot().rules.managers)
        key, due = _to_container_cgroup(container), began + self._wait
        request = StartRequest(key, container.pod, due, pin, needs_decision, container.qos)
        request.spec = self._created_with.pop(container.id, None)
        if last is None or last.pod_unknown or last.response.done():
            self._last = request
        self._submit(request)
        try:
            return request.response.result(self._wait)
        except (TimeoutError, CancelledError):
            return StartOutcome.UNKNOWN if request.pod_unknown else StartOutcome.LATE
        finally:
            self._counters.observe("pinfold_start_wait_seconds", time.monotonic() - began)


def _to_container_cgroup(container: NRIContainer) -> ContainerCgroup:
    return ContainerCgroup(container.pod_uid, container.name, container.id)
