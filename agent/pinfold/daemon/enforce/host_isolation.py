"""Host isolation: keeps host services, IRQs and workqueues off the exclusive CPUs.

Without `enforcement.hostIsolation`, only the services leave, and only the CPUs of `pinfold pin` and `pinfold exec`.
It runs in its own thread, so that a slow write never blocks the reconcile loop.

A container's start waits for the host for at most _WAIT_SECONDS, and with NRI for at most half of
`enforcement.nri.waitSeconds`. A write that fails or hangs causes only a warning. Without its mounts, the agent reports what it
could not restore, and keeps the saved values. `helm upgrade` therefore keeps the mounts for one revision after the key is
removed.
"""

import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path, PurePosixPath
from typing import Any

from pinfold.checkpoints import file_names
from pinfold.checkpoints.mode import Mode
from pinfold.config.schema import Config
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.rules import read_boot_id
from pinfold.enforcement.rules.systemd_units import is_pod_unit
from pinfold.errors import AgentError
from pinfold.isolation.host_record import HostRecordFile
from pinfold.isolation.irqbalance import IrqbalanceBusyError
from pinfold.isolation.isolator import (
    IRQBALANCE,
    RECORD,
    CPUConflictError,
    HostLayout,
    IsolationResult,
    Isolator,
    TargetIsolationResult,
)
from pinfold.isolation.rules.cpus import DesiredIsolation
from pinfold.isolation.rules.isolated_pins import (
    IsolatedPods,
    WatchedPin,
    awaits_start,
    list_deciding_cgroups,
    select_isolated_cpus,
)
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.isolation.settings import HostSettingError, HostSettings, check_service_isolation_support
from pinfold.isolation.unit_settings import UnitReader
from pinfold.model.cpuset import CPUSet
from pinfold.model.problems import Problem
from pinfold.model.state import State
from pinfold.model.status_keys import HostIsolationEntry, IsolationPart
from pinfold.policies.host_units.conflicts import ALLOWED_CPUS, Confinement, parent_cgroup
from pinfold.support.log import log_event
from pinfold.support.process.own_pod import own_pod_name
from pinfold.support.process.worker import Worker
lazy from pinfold.daemon.decide.state import Snapshot
lazy from pinfold.isolation.watch import FILE_CHANGES, NEW_CHILDREN, REMOVED_CHILDREN, WRITES, ChangeWatch

_log = logging.getLogger("pinfold")
_WAIT_SECONDS = 2.0  # maximum time after a goal change for which container starts wait for isolation
_POLL_SECONDS = 1.0  # poll interval for irqbalance restarts, and for cgroup changes if inotify cannot watch them
_RESYNC_SECONDS = 20.0  # interval of the full resync; reading 1,000 IRQs is too slow to do every second
_WATCHED_RESYNC_SECONDS = 600.0  # its interval if every relevant change causes a notification
_MAX_IRQ_AGE_SECONDS = 60.0  # how long a series of allocations may postpone the reading of all IRQs
_LONGEST_REST_SECONDS = 0.1
_STALLED_SECONDS = 10.0
_CONTESTED_SECONDS = 120.0  # if IRQs are moved back twice within this time, another program is writing them
_RELEASE_SECONDS = 5.0  # timeout for restoring the host, which blocks the reconcile loop
_IRQBALANCE_SECONDS = 25.0  # longer than two irqbalance intervals


def build_isolator(config: Config) -> Isolator:
    """Build the `Isolator` that applies host isolation on this node, without reading or changing any host setting."""
    settings = HostSettings(Path(config.node.root), Path(config.enforcement.cgroupRoot))
    units = UnitReader(
        settings.root, sees_files=own_pod_name() is None, searches_commands=not config.sources.has_kubelet_source
    )
    directory = Path(config.state.directory)
    record = HostRecordFile(settings.root, directory, read_boot_id(config))
    return Isolator(settings, record, directory / file_names.CPU_CONFLICTS, units)


def runs_in_installed_unit(cgroup_file: Path = Path("/proc/self/cgroup")) -> bool:
    """Return whether this process is part of pinfold.service."""
    with suppress(OSError):
        return any(line.endswith("/pinfold.service") for line in cgroup_file.read_text().splitlines())
    return False


def restore_host(config: Config, *, apply: bool) -> HostRestoreResult:
    """Restore the host settings that host isolation changed. Used while the agent is stopped.

    This works even if `enforcement.hostIsolation` is no longer set.

    apply: if False, only report what would be restored.
    """
    isolator = build_isolator(config)
    if not isolator.file.exists():
        return HostRestoreResult([], {})
    result, error = isolator.apply(DesiredIsolation(), dry_run=not apply), None
    deadline = time.monotonic() + _IRQBALANCE_SECONDS
    while apply and isinstance(error := isolator.update_irqbalance_bans(DesiredIsolation()), IrqbalanceBusyError):
        if time.monotonic() >= deadline:
            break
        time.sleep(_POLL_SECONDS)
    return HostRestoreResult(_encode_changed_settings(result), collect_failure_messages(result, error))


@dataclass(frozen=True, slots=True)
class HostRestoreResult:
    """The host settings that `pinfold release` restores.

    changes: each setting with its original CPUs.
    failed: the error message for each setting that could not be restored.
    """

    changes: list[dict[str, str]]
    failed: dict[str, str]

    def merge_into_response(self, response: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the `pinfold release` response with these host changes and failures added."""
        host = {"host": self.changes} if self.changes else {}
        return {**response, **host, "failed": {**response["failed"], **self.failed}}


@dataclass(frozen=True, slots=True)
class _IsolationPassResult:
    goal: DesiredIsolation
    result: IsolationResult
    ban_error: AgentError | None = None
    is_contested: bool = False  # IRQs keep returning to exclusive CPUs, and no irqbalance is reachable
    waiting: tuple[WatchedPin, ...] = ()  # the host has kept the CPUs of these pins

    @property
    def due(self) -> DesiredIsolation:
        """The part of the goal that the pass has applied."""
        return self.goal.without_pins(self.waiting)


class HostIsolation:
    """Keeps the host's services, IRQs and kernel workqueues off the exclusively allocated CPUs.

    Used only by the reconcile loop, except for `wait_until_applied`. The worker thread starts on demand.

    get_workload_cgroups: returns the cgroups that must never be restricted.
    enforces: False in observe-only mode, in which host settings are only restored.
    get_slice: see `select_isolated_cpus`.
    is_installed: whether the agent runs in its unit. One that was started by hand does not change the host for `pinfold exec`.
    """

    def __init__(
        self,
        isolator: Isolator,
        get_workload_cgroups: Callable[[], frozenset[PurePosixPath]],
        *,
        enforces: bool = True,
        get_slice: Callable[[str], PurePosixPath] | None = None,
        is_installed: bool = False,
    ) -> None:
        self._get_slice = get_slice
        self._default_pods = IsolatedPods.PINS_AND_EXEC if is_installed else IsolatedPods.PINS
        self._isolator = isolator
        self._workloads = get_workload_cgroups
        self._enforces = enforces
        self._worker = Worker("host-isolation", self._run_isolation_passes, self._wake)
        self._changed = threading.Condition()
        self._watch: ChangeWatch | None = None  # created with the thread
        self._goal = DesiredIsolation()
        self._requested = self._completed = 0  # the number of isolation passes requested and completed
        # for each part, the CPUs that it avoids both in the last completed pass and in the one in progress
        self._vacated: dict[IsolationTarget, CPUSet] = {}
        self._behind_since = inf  # the time of the oldest request that no pass has completed yet
        self._busy_since = inf  # when the pass in progress began
        self._irqs_read_at = -inf  # when a pass last read all IRQs
        self._report = _IsolationPassResult(DesiredIsolation(), IsolationResult())
        self._irq_repairs = deque([-inf, -inf], maxlen=2)  # the last times at which IRQ affinity drift was reverted
        # a previous agent process changed host settings and did not restore them
        self._has_leftovers = isolator.file.exists()

    def update(self, snapshot: Snapshot) -> None:
        """Compute the desired host isolation from a state snapshot, and pass it to the worker thread without waiting."""
        goal = self.build_goal(snapshot.rules, snapshot.state, snapshot.mode)
        if goal != self._goal or (self._has_leftovers and self._worker.ident is None):
            self._request_isolation_pass(goal)

    def build_goal(self, rules: NodeRules, state: State, mode: Mode) -> DesiredIsolation:
        """Return the isolation for a state, once all its workloads have started."""
        options, managers = rules.options, rules.managers
        parts, is_default = options.host_isolation, options.isolates_by_default
        if not (parts or is_default) or not self._enforces or mode is Mode.RELEASED:
            return DesiredIsolation()
        reserved = managers.cpu.reserved if managers.cpu is not None else CPUSet()
        pods = self._default_pods if is_default else IsolatedPods.ALL
        exclusive, pins = select_isolated_cpus(state, pods, reserved, self._get_slice)
        boot_isolated = managers.machine.isolated
        if is_default:
            if not exclusive or check_service_isolation_support(self._isolator.settings.cgroup_mount) is not None:
                return DesiredIsolation()
            # The cpusets keep the CPUs of isolcpus=, so that `taskset` can still use them.
            parts, boot_isolated = frozenset({IsolationTarget.SERVICES}), CPUSet()
        nodes = {node: CPUSet(mask) for node, mask in managers.machine.topology.numa_masks.items()}
        return DesiredIsolation(parts, exclusive, nodes, self._workloads(), boot_isolated, pins)

    def wait_until_applied(self, cpus: CPUSet, timeout_seconds: float = inf) -> None:
        """Block a container's start until the host has left its exclusive CPUs, or a timeout expires.

        All container starts share one deadline, so a hung write cannot delay each of them in turn.
        """
        with self._changed:
            left = min(timeout_seconds, _WAIT_SECONDS, self._behind_since + _WAIT_SECONDS - time.monotonic())
            self._changed.wait_for(partial(self._has_left, cpus), max(left, 0.0))

    def plan_restore(self) -> HostRestoreResult:
        """Return the host settings that `pinfold release` would restore, with their saved original values."""
        other = self._isolator  # the worker thread's
        isolator = Isolator(other.settings, other.file, other.conflicts_file, other.units)
        result = isolator.apply(DesiredIsolation(), dry_run=True)
        return HostRestoreResult(_encode_changed_settings(result), {})

    def restore_host_settings(self) -> dict[str, str]:
        """Restore the original host settings now, and return the error message for each one that was not restored."""
        if self._worker.ident is None and not self._has_leftovers:
            return {}
        self._request_isolation_pass(DesiredIsolation())
        with self._changed:
            if not self._changed.wait_for(lambda: self._completed == self._requested, _RELEASE_SECONDS):
                return {
                    "host isolation": "timed out while restoring the host settings; the restore continues in the background"
                }
            return collect_failure_messages(self._report.result, self._report.ban_error)

    def status(self) -> HostIsolationEntry | None:
        """Return the isolation status of the host's services, IRQs and workqueues, or None if host isolation is disabled."""
        report, parts = self._report, dict[str, IsolationPart]()
        waiting = report.waiting if report.goal == self._goal else ()
        goal = self._goal.without_pins(pin for pin in waiting if pin.is_command)
        if not goal.parts or (goal.command_cpus and not goal.exclusive):
            return None
        is_current = report.goal == self._goal and not self._is_stalled() and not self._worker.crash_error
        for part in (each for each in IsolationTarget if each in self._goal.parts):
            if not is_current or (found := report.result.parts.get(part)) is None:
                parts[part] = {"state": "pending", "isolated": 0, "exempt": [], "failed": {}, "pending": []}
                continue
            parts[part] = {
                "state": "not isolated" if found.failed else "pending" if found.pending else "isolated",
                "isolated": len(found.isolated),
                "exempt": [str(each) for each in found.exempt],
                "failed": {subject: str(error) for subject, error in found.failed.items()},
                "pending": list(found.pending),
            }
        return {
            "cpus": str(goal.without_pins(waiting).exclusive),
            "remainingCpus": str(goal.free - goal.boot_isolated),
            "waitingFor": [pin.pod for pin in waiting if not pin.is_command],
            "parts": parts,
        }

    def confinements(self) -> Sequence[Confinement] | None:
        """Return the confined units and cgroups; None unless the worker thread is watching them."""
        report = self._report
        is_watching = IsolationTarget.SERVICES in report.goal.parts & self._goal.parts and not self._is_stalled()
        return report.result.layout.confinements if is_watching and report.result.layout is not None else None

    @property
    def isolated_cpus(self) -> CPUSet:
        """The CPUs that services have left, or will leave."""
        goal = self._goal
        return goal.exclusive | goal.boot_isolated if IsolationTarget.SERVICES in goal.parts else CPUSet()

    def list_remembered_affinities(self) -> dict[str, str]:
        """Return by PID the CPUs that services' processes have chosen, which a change of their cpuset may have hidden."""
        return {str(affinity.pid): str(affinity.cpus) for affinity in self._isolator.remembered_affinities}

    def problems(self) -> tuple[Problem, ...]:
        """Return a message for each host isolation failure, such as IRQs that could not be moved or restored."""
        problems = tuple(_describe_problems(self._report))
        if self._is_stalled():
            message = "host isolation: a write to a host setting or to a file is hanging"
            return (Problem(message, remedy="check the kernel's log and the disk"), *problems)
        return problems

    def stop(self) -> None:
        """Stop the worker thread without restoring the host settings, because the containers stay pinned."""
        self._worker.stop()
        if not self._worker.is_alive():
            self._isolator.irqbalance.close()
            if self._watch is not None:
                self._watch.close()

    def _has_left(self, cpus: CPUSet) -> bool:
        exclusive = cpus & self._goal.exclusive
        return all(exclusive <= self._vacated.get(part, CPUSet()) for part in self._goal.parts)

    def _is_stalled(self) -> bool:
        return time.monotonic() - self._busy_since > _STALLED_SECONDS

    def _is_awaited(self) -> bool:
        """Return whether a container's start may be waiting for the pass in progress, or for the next one."""
        is_overdue = time.monotonic() - self._irqs_read_at > _MAX_IRQ_AGE_SECONDS
        return self._requested != self._completed and bool(self._goal.exclusive) and not is_overdue

    def _request_isolation_pass(self, goal: DesiredIsolation) -> None:
        with self._changed:
            self._goal, self._requested = goal, self._requested + 1
            self._behind_since = min(self._behind_since, time.monotonic())
        if self._worker.ident is None:
            self._watch, self._isolator.units.on_answer = ChangeWatch(), self._wake
            self._worker.start()
        self._wake()

    def _wake(self) -> None:
        if self._watch is not None:
            self._watch.wake()

    def _run_isolation_passes(self) -> None:
        stopping, resync, watch, changes = self._worker.stopping, -inf, self._watch, set[int]()
        assert watch is not None
        previous: object = None
        while not stopping.is_set():
            with self._changed:
                goal, request, result = self._goal, self._requested, self._report.result
                # This pass may find that no command runs, and give its CPUs back just as the next one starts.
                certain = goal.exclusive - goal.command_cpus
                self._vacated = {part: self._vacated.get(part, CPUSet()) & certain for part in goal.parts}
            began = self._busy_since = time.monotonic()
            # read before the pass, so that the next poll detects a change that is made while the pass runs
            waiting, deciding = self._find_waiting_pins(goal)
            polled = self._read_service_cpusets(goal, result), self._isolator.units.answer_count, deciding
            due = goal.without_pins(waiting)
            is_full = request != self._completed or began >= resync or waiting != self._report.waiting
            if is_full or changes or polled != previous:
                # A new unit or slice must not wait until all IRQs are read.
                only = None if is_full else IsolationTarget.SERVICES
                # A starting container must not wait for unit files that are watched and unchanged.
                units_changed = FILE_CHANGES in changes or began >= resync or self.confinements() is None
                latest = self._isolator.apply(due, only=only, units_changed=units_changed, is_awaited=self._is_awaited)
                if not is_full:
                    latest = replace(latest, parts={**result.parts, **latest.parts}, is_partial=result.is_partial)
                result = latest
                previous, changes = polled, watch.watch(self._list_watched_paths(goal, result.layout, deciding))
                if result.is_partial:
                    resync = min(resync, time.monotonic() + _POLL_SECONDS)
                elif is_full:
                    self._irqs_read_at = time.monotonic()
                    # the program that caused the drift may still be writing
                    resync = time.monotonic() + (_POLL_SECONDS if result.written else _WATCHED_RESYNC_SECONDS)
                if not (watch.is_complete and _depends_only_on_watched_paths(goal, result)):
                    resync = min(resync, time.monotonic() + _RESYNC_SECONDS)
                self._log_writes(due, result)
            report = _IsolationPassResult(
                goal, result, self._isolator.update_irqbalance_bans(due), self._has_competing_irq_writer(goal), waiting
            )
            for problem in set(_describe_problems(report)) - set(_describe_problems(self._report)):
                log_event(_log, logging.WARNING, "host isolation is incomplete", problem=problem)
            timeout_seconds = 0.0 if changes else self._choose_timeout(report, watch, resync)
            with self._changed:
                self._report, self._completed, self._busy_since = report, request, inf
                # A command's start waits for its pass, unless it joins a plain cgroup, which happens only afterward.
                idle = [pin for pin in waiting if pin.is_command and pin.slice.suffix == ".slice"]
                self._vacated = dict.fromkeys(goal.parts, goal.without_pins(idle).exclusive)
                self._behind_since = inf if request == self._requested else time.monotonic()
                self._changed.notify_all()
            rested = min(2 * time.monotonic() - began, time.monotonic() + _LONGEST_REST_SECONDS)
            changes |= watch.wait(timeout_seconds, partial(_is_change_of_pod, goal))
            if changes and request == self._requested:  # rest as long as the pass took, in case changes never end
                stopping.wait(max(rested - time.monotonic(), 0.0))

    def _choose_timeout(self, report: _IsolationPassResult, watch: ChangeWatch, resync: float) -> float | None:
        """Return how long to wait for a notification; None if nothing is left to do without one."""
        if not report.goal.parts:
            return _POLL_SECONDS if self._isolator.file.exists() else None
        is_watched = watch.is_complete and report.result.layout is not None
        if (
            is_watched
            and IsolationTarget.INTERRUPTS not in report.goal.parts
            and not self._isolator.has_irqbalance_bans
        ):
            return max(resync - time.monotonic(), 0.0)
        return _POLL_SECONDS

    def _find_waiting_pins(self, goal: DesiredIsolation) -> tuple[tuple[WatchedPin, ...], frozenset[str]]:
        """Return the pins whose workloads have yet to start in their slices, and the cgroups that show it."""
        if not goal.pins:
            return (), frozenset()
        settings = self._isolator.settings
        try:
            units = settings.list_unit_cgroups(goal.workloads)
            deciding = frozenset(*list_deciding_cgroups(pin, units) for pin in goal.pins)
            populated = set(filter(settings.is_populated, deciding))
        except HostSettingError:  # in doubt, no workload is moved off its CPUs
            return goal.pins, frozenset()
        return tuple(pin for pin in goal.pins if awaits_start(pin, deciding, populated)), deciding

    def _list_watched_paths(
        self, goal: DesiredIsolation, layout: HostLayout | None, deciding: Collection[str]
    ) -> dict[str, int]:
        """Return the events that need a pass, for each cgroup, file of a cgroup, and directory of unit files.

        deciding: the cgroups that show whether the workloads of pins have started.
        """
        mount, paths = self._isolator.settings.cgroup_mount, defaultdict[str, int](int)
        if layout is not None and IsolationTarget.SERVICES in goal.parts:
            for name in {"", *layout.with_cpuset, *map(parent_cgroup, layout.with_cpuset)}:
                paths[f"{mount}/{name}"] = NEW_CHILDREN
            for name in {"", *map(parent_cgroup, layout.cgroups)}:  # the files of a controller appear without an event
                paths[f"{mount}/{name}/cgroup.subtree_control"] = WRITES
            paths.update({f"{mount}/{name}/cpuset.cpus": WRITES for name in layout.with_cpuset})
            paths.update(dict.fromkeys(layout.unit_directories, FILE_CHANGES))
            for each in layout.confinements:
                if each.cpus <= goal.exclusive:  # the conflict can end with the unit
                    paths[f"{mount}/{parent_cgroup(each.cgroup)}"] |= REMOVED_CHILDREN
        for name in deciding:
            paths[f"{mount}/{name}/cgroup.events"] = WRITES
            # The kernel drops that event if the cgroup is removed first. A pin's slice may not exist yet.
            paths[f"{mount}/{parent_cgroup(name)}"] |= REMOVED_CHILDREN
            for ancestor in PurePosixPath(name).parents[:-1]:
                paths[f"{mount}/{ancestor}"] |= NEW_CHILDREN
        return paths

    def _read_service_cpusets(self, goal: DesiredIsolation, result: IsolationResult) -> Mapping[str, str]:
        if IsolationTarget.SERVICES in {*goal.parts, *result.parts}:
            services = result.parts.get(IsolationTarget.SERVICES, TargetIsolationResult())
            with suppress(HostSettingError):  # the next isolation pass reports the error
                return self._isolator.settings.read_raw_cpusets([each.key[1] for each in services.isolated])
        return {}

    def _has_competing_irq_writer(self, goal: DesiredIsolation) -> bool:
        is_recent = time.monotonic() - self._irq_repairs[0] < _CONTESTED_SECONDS
        return is_recent and IsolationTarget.INTERRUPTS in goal.parts and not self._isolator.irqbalance.list_pids()

    def _log_writes(self, goal: DesiredIsolation, result: IsolationResult) -> None:
        if not result.written:
            return
        event = "host isolated" if goal.exclusive else "host restored"
        if goal.exclusive and goal == self._report.due and not self._report.result.is_partial:
            event = "host isolation repaired"
            if any(each.setting.key[0] is IsolationTarget.INTERRUPTS for each in result.written):
                self._irq_repairs.append(time.monotonic())
        first = ", ".join(str(each.setting) for each in result.written[:3])
        log_event(_log, logging.INFO, event, exclusive=str(goal.exclusive), writes=len(result.written), first=first)


def _depends_only_on_watched_paths(goal: DesiredIsolation, result: IsolationResult) -> bool:
    """Return whether no periodic pass is needed. IRQs, workqueues and the affinities of processes cannot be watched.

    An affinity matters if its service keeps CPUs for it, or if a daemon-reload can reset it by writing `AllowedCPUs=`.
    """
    if goal.parts != {IsolationTarget.SERVICES} or goal.boot_isolated or result.layout is None or result.record_error:
        return False
    has_failures = any(part.failed or part.warnings for part in result.parts.values())
    return not has_failures and all(each.setting != ALLOWED_CPUS for each in result.layout.confinements)


def _is_change_of_pod(goal: DesiredIsolation, name: str) -> bool:
    """Return whether a changed cgroup or file belongs to a pod, unless it is the slice in which a container is awaited."""
    return is_pod_unit(name, goal.workloads) and not any(
        name in pin.slice.parts for pin in goal.pins if not pin.service
    )


def _describe_problems(report: _IsolationPassResult) -> Iterator[Problem]:
    for part, found in report.result.parts.items():
        yield from (Problem(f"host isolation: {each}", remedy=each.hint) for each in found.warnings)
        # `ConfinedUnits` reports the conflicts, which also exist without host isolation.
        if failed := [
            (subject, error)
            for subject, error in found.failed.items()
            if error is not report.result.record_error and not isinstance(error, CPUConflictError)
        ]:
            subject, error = failed[0]
            where = "" if subject == part else f"{subject}: "
            more = f", and {len(failed) - 1} more" if len(failed) > 1 else ""
            state = "isolated" if part in report.goal.parts else "restored"
            yield Problem(f"host isolation: {part} are not {state}: {where}{error}{more}", remedy=error.hint)
    for other in (report.result.record_error, report.ban_error):
        if other is not None and not isinstance(other, IrqbalanceBusyError):
            yield Problem(f"host isolation: {other}", remedy=other.hint)
    if report.is_contested:
        hint = "stop that program (such as irqbalance without a socket), or set enforcement.hostIsolation.interrupts: false"
        yield Problem("host isolation: another program keeps moving IRQs onto exclusive CPUs", remedy=hint)


def _encode_changed_settings(result: IsolationResult) -> list[dict[str, str]]:
    return [{"setting": str(each.setting), "cpus": str(each.cpus or each.setting.inherited)} for each in result.written]


def collect_failure_messages(result: IsolationResult, ban_error: AgentError | None = None) -> dict[str, str]:
    """Return the message and the hint of each failure of a pass, by its subject."""
    errors: dict[str, AgentError | None] = {RECORD: result.record_error, IRQBALANCE: ban_error}
    for found in result.parts.values():
        errors |= found.failed
    return {subject: f"{error} ({error.hint})" for subject, error in errors.items() if error is not None}
