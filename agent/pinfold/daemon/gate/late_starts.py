"""Reports the containers whose programs have seen other CPUs than they have now, and restarts them if so configured.

Such a container has started before its cpuset was applied, or has lost CPUs to which its threads were bound.

Until it is pinned, a container of a Guaranteed pod can run on the exclusive CPUs of other pods. Burstable and BestEffort
pods can do so only after a reboot. The mark of an init container stays until its pod is recreated, because later containers
may use its results. Any other container that exits before the agent sees it running is not reported.

A restart needs `enforcement.restartUnpinned` and a connection to NRI. Containers, including sidecars, are stopped one at a time,
with their stop signal and the pod's grace period.
"""

import logging
import queue
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

from pinfold.checkpoints.mode import Mode
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.gate.starts import StartOutcome, exclusive_cgroup_settings
from pinfold.daemon.problems import ProblemReporter
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.passes.thread_follower import ThreadFollower
from pinfold.enforcement.records.late_start_record import LateStartsError, LateStartsFile
from pinfold.enforcement.rules.thread_affinity import describe_lost_bindings
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.derived import find_changed_keys
from pinfold.model.state import PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.source_kinds import admitted_by_kubelet
from pinfold.reconcile.events import PodEvent
from pinfold.reconcile.late_starts import (
    LatePinnedContainers,
    add_pinned_init,
    describe_unpinned_start,
    disable_restarts_for_all_containers,
    find_initialized_pods,
    find_resized_while_running,
    find_unpinned_init_containers,
    is_current_init_container,
    select_exclusive_containers,
)
from pinfold.reconcile.start_waits import describe_missed_wait, has_other_cpu_request
from pinfold.support.log import log_event
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.process.worker import Worker
lazy from pinfold.daemon.gate.plugin import StartGate
lazy from pinfold.enforcement.runtime.cri import CRIClient

_log = logging.getLogger("pinfold")
_SAVE_SECONDS = 0.1  # after this, an init container starts while its record is still being written


class UnpinnedStartTracker:
    """Tracks the containers that started unpinned, also across restarts of the agent.

    The reconcile loop calls the public methods. The gate's thread calls `_save_init_start`, and so writes the same file.

    find_pod: looks up a pod in the pod sources by UID.
    restart: stops a container without blocking; None if restarts are disabled.
    """

    def __init__(
        self,
        state_manager: StateManager,
        gate: StartGate | None,
        find_pod: Callable[[str], DesiredPod | None],
        problems: ProblemReporter,
        calls: BoundedCalls,
        emit_event: Callable[[PodEvent], None],
        threads: ThreadFollower,
        restart: Callable[[ContainerCgroup], None] | None = None,
    ) -> None:
        self._state_manager = state_manager
        self._gate = gate
        self._find_pod = find_pod
        self._problems = problems
        self._calls = calls
        self._emit_event = emit_event
        self._threads = threads
        self._restart = restart
        self._state = state_manager.state  # this and the next: at the last update
        self._running: Collection[ContainerCgroup] = ()
        self._resized: set[ContainerCgroup] = set()  # see `find_resized_while_running`
        self._examined: Collection[ContainerCgroup] = ()  # see `_find_unpinned_init_containers`
        has_rebooted = state_manager.rules.has_rebooted_since(self._state)  # false without an earlier state
        self._initialized = frozenset() if has_rebooted else find_initialized_pods(self._state)
        self._is_history_lost = bool(state_manager.recovery.unsaved)
        self._file = LateStartsFile(state_manager.directory, state_manager.file_ops, state_manager.rules.boot_id)
        try:
            self._late = self._saved = self._file.load()
        except LateStartsError as error:
            log_event(_log, logging.WARNING, "earlier unpinned starts are unknown", error=error, hint=error.hint)
            self._late, self._saved = disable_restarts_for_all_containers(state_manager.state), LatePinnedContainers()
            self._is_history_lost = True
        threads.behind.update(self._late.behind)
        # The gate's thread saves an init container's start itself, because the agent may end before its loop is free.
        self._pinned_inits = self._saved.pinned_inits
        self._gate_calls = BoundedCalls(_SAVE_SECONDS)
        self._file_lock = threading.Lock()  # held only by background calls
        if gate is not None:
            gate.watch_correct_starts(self._save_init_start)

    def update(
        self,
        found_unpinned: Mapping[ContainerCgroup, bool],
        running: Collection[ContainerCgroup],
        *,
        all_sources_synced: bool,
    ) -> None:
        """Report and save each new container that started unpinned, and restart it if restarts are enabled.

        found_unpinned: for each exclusive container, whether it was unpinned when first observed.
        running: the containers that are running according to their pod's status.
        all_sources_synced: whether all pod sources have responded. If so, `found_unpinned` covers every running
            exclusive container.
        """
        state = self._state_manager.state
        pods = state.pods
        if self._state_manager.mode is not Mode.RELEASED:
            found_unpinned = select_exclusive_containers(state, found_unpinned)
        self._report_missed_waits(self._state.pods, pods)
        self._resized = {key for key in self._resized if key in found_unpinned or key in running}
        self._resized |= find_resized_while_running(self._state, state, self._running, running)
        self._state = state
        self._running = running
        found = {key for key, was_unpinned in found_unpinned.items() if self._is_late(key, was_unpinned=was_unpinned)}
        if self._is_history_lost or self._state_manager.mode is Mode.RELEASED:  # unknown, or unpinned on purpose
            self._initialized = frozenset(pods)
            self._is_history_lost &= not all_sources_synced
        found |= self._find_unpinned_init_containers({key for key in running if key in found_unpinned})
        for key in sorted(found - self._late.running, key=str):
            message = describe_unpinned_start((key.container,), pods[key.pod].pod)
            self._log_and_emit_event(key, "StartedUnpinned", "container started unpinned", message)
        self._report_lost_bindings(pods)
        kept = set()
        for key in self._late.running:
            if key.pod not in pods:
                continue
            may_run = key in found_unpinned or not all_sources_synced
            if may_run or is_current_init_container(key, pods[key.pod].pod, self._find_pod(key.pod)):
                kept.add(key)
        self._late = LatePinnedContainers(
            running=frozenset(found | kept),
            restarted=frozenset(key for key in self._late.restarted if key.pod in pods),
            behind=dict(self._threads.behind),
        )
        due = [key for key in sorted(self._late.running, key=str) if key in found_unpinned and self._may_restart(key)]
        after = replace(self._late, restarted=self._late.restarted | {replace(key, instance="") for key in due})
        # save before restarting; otherwise a crash-looping agent would restart the containers repeatedly
        if self._save(after):
            self._late = after
            for key in due:
                assert self._restart is not None
                text = f"restarting container {key.container} once, because it started before its cpuset was applied"
                self._log_and_emit_event(key, "RestartingUnpinned", "restarting a container", text)
                self._restart(key)

    def _is_late(self, key: ContainerCgroup, *, was_unpinned: bool) -> bool:
        """Return whether an exclusive container started unpinned.

        was_unpinned: what the loop found first. That may have been before the gate's write, or after one that came too late.
        """
        if key.pod not in self._state.pods:
            return False
        if self._gate is not None:
            reported = self._gate.reported
            if key.instance in reported.starting and key not in self._running:
                return False
            outcome = reported.outcomes.get(key.instance)
            if outcome is StartOutcome.PINNED:
                was_unpinned = False
            elif outcome in (StartOutcome.LATE, StartOutcome.UNKNOWN):
                was_unpinned |= key.instance not in reported.started_before_resize
        return (was_unpinned and key not in self._resized) or self._started_on_old_cpus(key)

    def _find_unpinned_init_containers(self, exclusive: set[ContainerCgroup]) -> set[ContainerCgroup]:
        """Return the init containers that ended unseen, of the pods in which one of these containers has newly appeared.

        exclusive: the running exclusive containers that have a cgroup, which shows that their pod's status is of this boot.
        """
        uids = {key.pod for key in exclusive.difference(self._examined)} - self._initialized
        self._examined = exclusive
        found: set[ContainerCgroup] = set()
        for uid in uids & self._state.pods.keys():
            if (listed := self._find_pod(uid)) is not None and listed.finished_init_containers:
                found.update(find_unpinned_init_containers(self._state_manager.managers, listed, self._pinned_inits))
        return found

    def _started_on_old_cpus(self, key: ContainerCgroup) -> bool:
        """Return whether an exclusive container started for a resize that the agent has seen only afterward."""
        container = self._gate.reported.started_before_resize.get(key.instance) if self._gate is not None else None
        if container is None or key.container not in self._state.grants.cpu.entries.get(key.pod, ()):
            return False
        return not has_other_cpu_request(self._state.pods.get(key.pod), key.container, container.cpu_millis)

    def _report_missed_waits(self, before: Mapping[str, PodRecord], pods: Mapping[str, PodRecord]) -> None:
        """Tell the owner of each pod that the runtime has started although it had to wait for its allocation."""
        if self._gate is None or self._state_manager.mode is Mode.RELEASED:
            return
        managers, default = self._state_manager.managers, self._gate.options.unplaced
        for uid in find_changed_keys(before, pods):
            record, listed = pods.get(uid), self._find_pod(uid)
            if (
                record
                and listed
                and (text := describe_missed_wait(managers, before.get(uid), record, listed.pod, default))
            ):
                self._log_and_emit_event(ContainerCgroup(uid, ""), "StartedUnpinned", "waiting pod started", text)

    def _report_lost_bindings(self, pods: Mapping[str, PodRecord]) -> None:
        for key, lost in self._threads.take_lost_bindings().items():
            if key.pod in pods:
                is_kubelet_pod = admitted_by_kubelet(pods[key.pod].source)
                message = describe_lost_bindings(key.container, lost, is_kubelet_pod=is_kubelet_pod)
                self._log_and_emit_event(key, "BoundThreadsMoved", "bound threads have lost CPUs", message)

    def containers_by_pod(self) -> Mapping[str, tuple[str, ...]]:
        """Return the names of the containers that started unpinned, by pod UID."""
        return self._late.container_names_by_pod()

    def _may_restart(self, key: ContainerCgroup) -> bool:
        """Return whether the container can be restarted in order to pin it.

        The NRI plugin must be connected, and the kubelet must be expected to restart the container after it is stopped.
        """
        if self._restart is None or self._gate is None or not self._gate.is_connected:
            return False
        is_pinned = exclusive_cgroup_settings(self._state_manager.snapshot, key) is not None
        return is_pinned and self._late.can_restart_container(key, self._find_pod(key.pod))

    def _save_init_start(self, key: ContainerCgroup) -> None:
        """Record a correct start if it is that of an exclusive init container. Runs in the gate's thread."""
        snapshot = self._state_manager.snapshot
        before = self._pinned_inits
        self._pinned_inits = add_pinned_init(before, snapshot.rules.managers, snapshot.state, key)
        if self._pinned_inits != before:
            with suppress(OSError):  # the next `update` tries again, and reports the error
                self._gate_calls.run(key.instance, partial(self._write_file, None))

    def _write_file(self, containers: LatePinnedContainers | None) -> None:
        """Save the latest starts of init containers, with these late starts or with those that are saved already."""
        with self._file_lock:
            content = replace(containers or self._saved, pinned_inits=self._pinned_inits)
            self._file.save(content)
            self._saved = content

    def _save(self, containers: LatePinnedContainers) -> bool:
        problem = ""
        is_saved = replace(containers, pinned_inits=self._pinned_inits) == self._saved
        if not is_saved and self._state_manager.frozen is None:
            try:
                self._calls.run("late starts", partial(self._write_file, containers))
                is_saved = True
            except OSError as error:
                problem = f"{self._file.path}: {error.strerror}"
        self._problems.warn("lateStarts", problem, "containers that started unpinned are not saved, nor restarted")
        return is_saved

    def _log_and_emit_event(self, key: ContainerCgroup, event_reason: str, log_message: str, message: str) -> None:
        pod = self._state_manager.state.pods[key.pod].pod
        log_event(
            _log,
            logging.WARNING,
            log_message,
            pod=pod.namespaced_name,
            uid=pod.uid,
            container=key.container,
            message=message,
        )
        self._emit_event(PodEvent(pod, event_reason, message, warning=True))


def start_restart_worker(endpoint: str, stack: ExitStack) -> Callable[[ContainerCgroup], None]:
    """Start a worker thread that stops containers through the runtime. Return a function that queues a container to stop."""
    client, due = CRIClient(endpoint), queue.SimpleQueue[ContainerCgroup | None]()

    def stop_queued_containers() -> None:
        while (key := due.get()) is not None and not worker.stopping.is_set():
            try:
                client.stop(key.instance)
            except CgroupError as error:
                log_event(
                    _log, logging.WARNING, "container not restarted", uid=key.pod, container=key.container, error=error
                )

    worker = Worker("restarts", stop_queued_containers, lambda: due.put(None))
    worker.start()
    stack.callback(client.close)
    stack.callback(worker.stop)
    return due.put
