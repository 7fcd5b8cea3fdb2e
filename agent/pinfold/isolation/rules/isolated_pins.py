"""Decides which exclusive CPUs the host must leave, and when.

Suppose that `db.service` was just pinned to CPUs 2-6. It runs in system.slice until its restart, so restricting that slice
would move it off its own CPUs. The host therefore leaves a pin's CPUs only once the workload no longer runs outside the pin.

For a template, all earlier instances must have ended. A container or a guest counts from its first start in the pin's slice.

If the agent runs as `pinfold.service`, services also leave the CPUs of a manifest pod while a command of `pinfold exec`
runs in it. With `hostIsolation: true`, they leave as soon as such a pod is admitted.
"""

import re
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import PurePosixPath

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import PodPhase, State
from pinfold.policies.pods.host_workloads import is_host_workload, systemd_service_for_pod


class IsolatedPods(Enum):
    """The pods whose exclusive CPUs the host leaves."""

    ALL = auto()  # with `enforcement.hostIsolation`
    PINS_AND_EXEC = auto()  # the default under the installed unit: also the pods in which `pinfold exec` runs
    PINS = auto()  # the default of an agent that was started by hand


@dataclass(frozen=True, slots=True)
class WatchedPin:
    """A pin whose workload may still run outside its slice, or a pod of `pinfold exec`.

    service: "" if the host leaves once the slice has a process. A container's earlier instance can be anywhere.
    """

    pod: str
    cpus: CPUSet
    service: str
    slice: PurePosixPath
    is_command: bool = False  # of `pinfold exec`, so nobody waits for it to start


def select_isolated_cpus(
    state: State, pods: IsolatedPods, reserved: CPUSet, get_slice: Callable[[str], PurePosixPath] | None
) -> tuple[CPUSet, tuple[WatchedPin, ...]]:
    """Return the CPUs that the host leaves once all workloads have started, and the pins that can delay that.

    The host keeps the reserved CPUs, even one that a pod had before it was reserved. It gets a pin's CPUs back with
    `pinfold unpin`, so that the service finds them when it restarts among the others.

    get_slice: returns the cgroup of a pin or a manifest pod by its UID; None if the node has no slices for pins.
    """
    if pods is IsolatedPods.ALL and not any(
        map(is_host_workload, state.pods)
    ):  # a start waits for this on a large node
        return state.grants.cpu.held - reserved, ()
    isolated, watched = CPUSet(), []
    for uid, record in state.pods.items():
        cpus, has_started = state.grants.cpu.held_by(uid) - reserved, record.phase is not PodPhase.ADMITTED
        if get_slice is None or not is_host_workload(uid):
            if pods is IsolatedPods.ALL:
                isolated |= cpus
            elif pods is IsolatedPods.PINS_AND_EXEC and get_slice is not None and cpus and has_started:
                isolated |= cpus
                watched.append(WatchedPin(record.pod.namespaced_name, cpus, "", get_slice(uid), is_command=True))
        elif cpus and record.phase is not PodPhase.TERMINATING:
            isolated |= cpus
            if (service := systemd_service_for_pod(record.pod)) or not has_started:
                watched.append(WatchedPin(record.pod.namespaced_name, cpus, service, get_slice(uid)))
    return isolated, tuple(watched)


def list_deciding_cgroups(pin: WatchedPin, host_units: Iterable[str]) -> Iterator[str]:
    """Yield the cgroups whose processes show whether a pin's workload has moved into its slice.

    host_units: the cgroups of the system's units outside the pins.
    """
    if not pin.service:
        yield str(pin.slice)
        return
    for cgroup in host_units:
        name = cgroup.rpartition("/")[2]
        unit = name.removeprefix("_")  # systemd's prefix for a name that could be mistaken for a controller's file
        if pin.service in (name, unit, re.sub(r"@.+(?=\.service$)", "@", unit)):  # a template stands for its instances
            yield cgroup


def awaits_start(pin: WatchedPin, host_units: Iterable[str], populated: Collection[str]) -> bool:
    """Return whether a pin's workload has yet to start in its slice, so that the host must keep its CPUs."""
    has_processes = any(cgroup in populated for cgroup in list_deciding_cgroups(pin, host_units))
    return has_processes if pin.service else not has_processes
