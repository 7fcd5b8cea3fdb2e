"""Decides when systemd is told about the cpusets that were written directly to the pods' slices.

A change of the shared pool can affect a hundred slices, and each call to systemd takes up to 10 ms. So they are written
directly, with a drop-in for the next daemon-reload. But when the kubelet resizes a pod, systemd applies the cpuset that it
has loaded. A pod that is new or being resized is therefore loaded at once, and the others a few at a time.
"""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import PurePosixPath

from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.rules.drift import Drift
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.derived import find_changed_keys
from pinfold.model.state import State

CALLS_PER_PASS = 3  # the next start may have to wait for them


def find_resized_and_arrived_pods(before: State, after: State) -> tuple[set[str], set[str]]:
    """Return the UIDs of the pods whose size or exclusive CPUs have changed, and of those that are new or newly placed."""
    reallocated = set(find_changed_keys(before.grants.cpu.entries, after.grants.cpu.entries))
    reallocated.update(find_changed_keys(before.grants.cpu.pod_entries, after.grants.cpu.pod_entries))
    resized = {uid for uid in reallocated if before.grants.cpu.held_by(uid)}
    arrived = reallocated - resized
    for uid in find_changed_keys(before.pods, after.pods):
        old = before.pods.get(uid)
        new = after.pods.get(uid)
        if old is None:
            arrived.add(uid)
        elif new is not None and (old.pod, old.resize) != (new.pod, new.resize):
            resized.add(uid)
    return resized, arrived


class LoadedCpusets:
    """Spreads the calls to systemd over the passes."""

    def __init__(self, units: UnitWriter) -> None:
        self._units = units
        self._state: State | None = None
        self._urgent: set[str] = set()  # UIDs
        self._resized: set[str] = set()  # the urgent pods that go first

    def follow(self, state: State) -> None:
        """Note the pods whose slices the kubelet is about to update, or has just updated."""
        if self._state is not None and state is not self._state:
            resized, arrived = find_resized_and_arrived_pods(self._state, state)
            self._resized |= resized
            self._urgent |= resized | arrived
            self._urgent.intersection_update(state.pods)
        self._state = state

    def name_writers(self, drifts: Iterable[Drift]) -> tuple[Drift, ...]:
        """Attribute the reverted cpuset of a resized pod to the kubelet, so that it causes no warning."""
        named = []
        for drift in drifts:
            is_expected = isinstance(drift.key, PodCgroup) and drift.key.pod in self._urgent and drift.setting == "cpus"
            named.append(replace(drift, writer="kubelet") if is_expected else drift)
        return tuple(named)

    def load_some(self, paths: Mapping[CgroupKey, PurePosixPath], *, is_idle: bool) -> None:
        """Load the urgent cpusets. After a periodic pass that had nothing to write (`is_idle`), also load the oldest others."""
        unloaded = self._units.unloaded
        # A pod stays urgent until the kubelet has created its slice, and that is loaded.
        uids = [*sorted(self._resized), *sorted(self._urgent - self._resized)]
        urgent = {uid: paths[PodCgroup(uid)] for uid in uids if PodCgroup(uid) in paths}
        groups = [group for group in urgent.values() if group in unloaded]
        if is_idle:
            groups += unloaded
        self._units.load_cpusets(groups[:CALLS_PER_PASS])
        self._urgent -= {uid for uid, group in urgent.items() if group not in self._units.unloaded}
        self._resized &= self._urgent
        if self._urgent:
            # A new agent can find a hundred running pods. They must not add calls to each of the next passes.
            running = {key.pod for key in paths if isinstance(key, ContainerCgroup)}
            self._urgent -= running - self._resized

    def load_all(self) -> None:
        """Load every cpuset, because no later pass will repair what a resize reverts."""
        self._units.load_cpusets(list(self._units.unloaded))
