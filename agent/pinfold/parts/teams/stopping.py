"""Stops the processes of an evicted pod, and starts its units again.

The units in the slice of a pin are stopped through systemd, with their own stop commands and timeouts. The commands of
`pinfold exec` get SIGTERM as containers do: only the topmost processes, which pass it on.
"""

import os
import signal
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath

import psutil

from pinfold.enforcement.cgroups.errors import CgroupError, CgroupGoneError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.pin_slices import WorkloadSlices
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.model.cgroup_names import CgroupNameError
from pinfold.model.eviction import Eviction
from pinfold.model.pod import Pod
from pinfold.parts.teams.evicted_units import is_running, list_own_units, read_unit_graph, request_for_each, start_units
from pinfold.parts.teams.rules.unit_graph import StartPlan, StopPlan, Workload, plan_start, plan_stop
from pinfold.pins.exec_cgroups import ExecCgroups
from pinfold.policies.pods.host_workloads import is_host_workload, is_template, loadable_unit, systemd_service_for_pod

_FOREIGN_PID = 0  # how the kernel lists a process of another PID namespace
_LISTED_FAILURES = 3
_PLAN_SECONDS = 8.0  # a decision and a stop read the units in one iteration, and the watchdog allows 30 s


class WorkloadStopper:
    """Stops and starts the workloads of manifest pods. With backend `none` there are none. Methods raise CgroupError."""

    def __init__(
        self, hierarchy: Hierarchy | None, commands: ExecCgroups | None, slices: WorkloadSlices | None
    ) -> None:
        self._hierarchy = hierarchy
        self._commands = commands
        self._slices = slices

    def has_processes(self, pod: Pod) -> bool:
        """Return whether anything runs in the pod's cgroup."""
        return bool(self._list_pids(self._find_cgroup(pod)))

    def has_running_units(self, pod: Pod) -> bool:
        """Return whether a unit of the pin is active or starting, and systemd is not going to stop it."""
        if (bus := self._bus_for(pod)) is None:
            return False
        jobs = bus.list_jobs()
        return any(is_running(state, jobs.get(unit, "")) for unit, state in self._read_states(bus, pod).items())

    def plan_stops(self, pods: Sequence[Pod], pins: Sequence[Pod]) -> dict[str, StopPlan]:
        """Return what the stop of each pod would do now, by its UID.

        pins: all pins, admitted or waiting.
        """
        return self._plan_stops(pods, pins, with_inactive_pins=True)

    def plan_stop(self, pod: Pod, pins: Sequence[Pod]) -> StopPlan:
        """Return what the stop of one pod would do now. This reads no unrelated pin, so `effect.pins` can lack inactive ones."""
        return self._plan_stops([pod], pins, with_inactive_pins=False)[pod.uid]

    def _plan_stops(self, pods: Sequence[Pod], pins: Sequence[Pod], *, with_inactive_pins: bool) -> dict[str, StopPlan]:
        plans = {pod.uid: StopPlan() for pod in pods}
        pods = [pod for pod in pods if is_host_workload(pod.uid)]
        if not pods or self._slices is None or self._slices.bus is None:
            return plans
        names = {self._slices.slice_path(pin.uid).name: pin.namespaced_name for pin in pins}
        services = {systemd_service_for_pod(pin): pin.namespaced_name for pin in pins if systemd_service_for_pod(pin)}
        graph = read_unit_graph(self._slices.bus, _PLAN_SECONDS)
        if with_inactive_pins:
            graph.read_requirements(map(loadable_unit, services))
        names |= services
        own_units = list_own_units()
        for pod in pods:
            service = systemd_service_for_pod(pod)
            workload = Workload(pod.namespaced_name, service, self._list_members(pod), self.has_processes(pod))
            plans[pod.uid] = plan_stop(graph, workload, names, own_units)
        return plans

    def terminate(self, pod: Pod, plan: StopPlan) -> None:
        """Tell the pod's workloads to stop."""
        if (bus := self._bus_for(pod)) is not None:
            request_for_each(bus.stop, plan.requests)
            return
        # A process whose parent exits gets another one, so all parents are read before the first signal.
        pids = set(self._list_pids(self._find_cgroup(pod))) - {_FOREIGN_PID}
        topmost = []
        for pid in sorted(pids):
            with suppress(psutil.Error):  # it has exited
                process = psutil.Process(pid)
                if process.ppid() not in pids:
                    topmost.append(process)
        for process in topmost:
            with suppress(psutil.Error):  # it has exited, or belongs to another user; `kill` follows
                process.terminate()

    def kill(self, pod: Pod) -> None:
        """Kill the pod's processes, unless systemd is still stopping one of its units."""
        bus, group = self._bus_for(pod), self._find_cgroup(pod)
        if group is None or self._hierarchy is None:
            return
        if bus is not None and not {"inactive", "failed"}.issuperset(self._read_states(bus, pod).values()):
            return
        directory, pids = self._hierarchy.directories(group)[0], self._list_pids(group)
        if not pids or _kill_cgroup(directory):
            return
        failures = []
        for pid in pids:
            if pid == _FOREIGN_PID:
                failures.append("cannot kill a process of another PID namespace")
                continue
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass
            except PermissionError as error:
                failures.append(f"cannot kill process {pid}: {error.strerror}")
        if failures:
            hint = (
                "kill the process yourself; for another user's, the agent needs cgroup v2 and Linux 5.14, or CAP_KILL"
            )
            raise CgroupError(directory, "; ".join(failures[:_LISTED_FAILURES]), hint=hint)

    def clear_failures(self, units: Iterable[str]) -> None:
        """Clear the failure of each unit that did not stop cleanly, or that has reached a limit while its victim waits."""
        bus = self._slices.bus if self._slices is not None else None
        for unit in units:
            if bus is not None and bus.get_unit_property(unit, "Unit", "ActiveState") == "failed":
                bus.reset_failed(unit)

    def plan_start(self, evictions: Sequence[Eviction], held: Mapping[str, str]) -> StartPlan:
        """Return which units of these evictions can be started now; see `unit_graph.plan_start`."""
        return plan_start(read_unit_graph(self._require_bus()), evictions, held)

    def start(self, plan: StartPlan) -> None:
        """Start the units of a plan."""
        start_units(self._require_bus(), plan)

    def _require_bus(self) -> SystemdBus:
        if self._slices is None or self._slices.bus is None:
            raise CgroupError("systemd", "the agent does not use it", hint="correct enforcement.backend or .systemd")
        return self._slices.bus

    def _read_states(self, bus: SystemdBus, pod: Pod) -> dict[str, str]:
        """Return the ActiveState of the pin's service and of the other units in its slice."""
        service = systemd_service_for_pod(pod)
        units = [*([] if not service or is_template(service) else [service]), *self._list_members(pod)]
        return {unit: bus.get_unit_property(unit, "Unit", "ActiveState") for unit in dict.fromkeys(units)}

    def _list_members(self, pod: Pod) -> tuple[str, ...]:
        group = self._find_cgroup(pod)
        with suppress(CgroupGoneError):
            if group is not None and self._hierarchy is not None:
                names = (child.removeprefix("_") for child in self._hierarchy.children(group))
                return tuple(name for name in names if name.endswith((".service", ".scope", ".slice")))
        return ()

    def _bus_for(self, pod: Pod) -> SystemdBus | None:
        return self._slices.bus if self._slices is not None and is_host_workload(pod.uid) else None

    def _find_cgroup(self, pod: Pod) -> PurePosixPath | None:
        if self._slices is not None and is_host_workload(pod.uid):
            return self._slices.slice_path(pod.uid)
        with suppress(CgroupNameError):
            return None if self._commands is None else self._commands.pod_cgroup_path(pod.uid)
        return None

    def _list_pids(self, group: PurePosixPath | None) -> Sequence[int]:
        with suppress(CgroupGoneError):
            if group is not None and self._hierarchy is not None:
                return self._hierarchy.list_pids(group)
        return ()


def _kill_cgroup(directory: Path) -> bool:
    """Kill all processes in a cgroup, which needs no CAP_KILL. Return False if the kernel lacks `cgroup.kill`."""
    control = directory / "cgroup.kill"
    try:
        control.stat()
        control.write_bytes(b"1")
    except OSError:
        return False
    return True
