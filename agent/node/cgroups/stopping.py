"""Stops the processes of an evicted pod, and starts its service again.

The units in the slice of a pin are stopped through systemd, with their own stop commands and timeouts. The commands of
`pinfold exec` get SIGTERM as containers do: only the topmost processes, which pass it on.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path, PurePosixPath

import psutil

from agent.model.pod import Pod
from agent.node.cgroups.errors import CgroupError, CgroupGoneError
from agent.node.cgroups.exec import ExecCgroups
from agent.node.cgroups.hierarchy import Hierarchy
from agent.node.cgroups.slices import WorkloadSlices
from agent.node.cgroups.systemd import NoSuchUnitError, SystemdBus
from agent.policy.cgroups.names import CgroupNameError
from agent.policy.pods.host_workloads import is_host_workload, is_template, systemd_service_for_pod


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

    def find_running_service(self, pod: Pod) -> str:
        """Return the pod's service if it is running and could be started again; otherwise ""."""
        service, bus = systemd_service_for_pod(pod), self._bus_for(pod)
        if bus is None or not service or is_template(service):
            return ""
        return (
            service
            if bus.get_unit_property(service, "Unit", "ActiveState") in ("active", "activating", "reloading")
            else ""
        )

    def terminate(self, pod: Pod) -> None:
        """Tell the pod's workloads to stop."""
        if (bus := self._bus_for(pod)) is not None:
            self._stop_units(bus, pod)
            return
        pids = self._list_pids(self._find_cgroup(pod))
        for pid in pids:
            with suppress(psutil.Error):  # it has exited, or belongs to another user; `kill` follows
                if (process := psutil.Process(pid)).ppid() not in pids:
                    process.terminate()

    def continue_stopping(self, pod: Pod, *, is_overdue: bool) -> None:
        """Stop a unit again if something has started it. After the grace period, kill the processes that no unit is stopping."""
        bus, group = self._bus_for(pod), self._find_cgroup(pod)
        if (
            (bus is not None and self._stop_units(bus, pod))
            or not is_overdue
            or group is None
            or self._hierarchy is None
        ):
            return
        directory = self._hierarchy.directories(group)[0]
        if (pids := self._list_pids(group)) and not _kill_cgroup(directory):
            for pid in pids:
                try:
                    os.kill(pid, signal.SIGKILL)
                except ProcessLookupError:
                    pass
                except PermissionError as error:
                    hint = "kill the process yourself; for another user's, the agent needs cgroup v2 and Linux 5.14, or CAP_KILL"
                    raise CgroupError(directory, f"cannot kill process {pid}: {error.strerror}", hint=hint) from error

    def start_service(self, pod: Pod, service: str) -> None:
        """Start a service that `terminate` has stopped, unless it has been removed or masked since."""
        if (
            (bus := self._bus_for(pod)) is not None
            and self._slices
            and not self._slices.read_missing_unit_state(service)
        ):
            bus.start(service)

    def _stop_units(self, bus: SystemdBus, pod: Pod) -> bool:
        """Stop the pin's service and the other units in its slice, and return whether any of them still runs."""
        group, service = self._find_cgroup(pod), systemd_service_for_pod(pod)
        units = [] if not service or is_template(service) else [service]
        with suppress(CgroupGoneError):
            if group is not None and self._hierarchy is not None:
                names = (each.removeprefix("_") for each in self._hierarchy.children(group))
                units += [
                    name for name in names if name.endswith((".service", ".scope", ".slice")) and name not in units
                ]
        states = {unit: bus.get_unit_property(unit, "Unit", "ActiveState") for unit in units}
        running = [unit for unit, state in states.items() if state not in ("inactive", "failed")]
        for unit in (unit for unit in running if states[unit] != "deactivating"):
            with suppress(NoSuchUnitError):
                bus.stop(unit)
        return bool(running)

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
                return [
                    pid for pid in self._hierarchy.list_pids(group) if pid
                ]  # 0 is a process in another PID namespace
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
