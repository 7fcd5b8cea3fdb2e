"""Makes running programs follow their containers' exclusive CPUs, in each pass that changes them.

A periodic check applies the same rule to the threads of all containers, including shared ones.
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.thread_writer import Scheduler, ThreadMove
from pinfold.enforcement.passes.reader import Located
from pinfold.enforcement.rules.intents import Intent, Intents
from pinfold.enforcement.rules.thread_affinity import (
    CpusetChange,
    LostBindings,
    find_lost_bindings,
    guess_exclusive_cpus,
)
from pinfold.enforcement.rules.verification import ContainerVerdict, EnforcementStatus
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.policies.pods.qos import has_qos_cgroup
from pinfold.policies.pods.source_kinds import admitted_by_kubelet

# The CPU time for the check in each period, which is 0.2% of the default period. Reading a thread takes longer on a machine
# with more CPUs, so no number of threads would be right everywhere. The other containers follow in the next period.
_CHECK_SECONDS = 0.02


class _Placement(NamedTuple):
    """What a change of the shared pool leaves unchanged about a container's CPUs."""

    exclusive: CPUSet
    uses_pool: bool


class ThreadFollower:
    """Used only by the reconcile loop."""

    def __init__(
        self, hierarchy: Hierarchy | None, scheduler: Scheduler, cpu_clock: Callable[[], float] = time.thread_time
    ) -> None:
        # The containers whose threads have not followed yet, with their earlier exclusive CPUs. `late_starts` saves them.
        self.behind: dict[ContainerCgroup, CPUSet] = {}
        self._hierarchy = hierarchy
        self._scheduler = scheduler
        self._placements: dict[ContainerCgroup, _Placement] = {}  # as of each container's last pass
        self._reasons: dict[ContainerCgroup, str] = {}  # why a container's threads lack their CPUs, or ""
        self._lost: dict[ContainerCgroup, LostBindings] = {}
        self._cpu_clock = cpu_clock
        self._unchecked: list[ContainerCgroup] = []  # the rest of the current round of the periodic check
        self._seconds_left = 0.0  # for that check; negative after a container with many threads

    @contextmanager
    def following(
        self, target: EnforcementTarget, intents: Intents, located: Located, *, retries: bool
    ) -> Iterator[None]:
        """Move the threads of these containers along with the cpusets that the block writes.

        retries: whether to repeat the moves in which a system call has failed.
        """
        moves = {}
        for key, location in located.tasks.items():
            if location.is_managed and (move := self._begin_move(target, key, intents.of(key), located, retries)):
                moves[key] = move
        try:
            yield
        finally:
            for key, move in moves.items():
                reason = move.finish()
                if reason == "":
                    del self.behind[key]
                self._reasons[key] = reason or ""

    def _begin_move(
        self, target: EnforcementTarget, key: ContainerCgroup, wanted: Intent, located: Located, retries: bool
    ) -> ThreadMove | None:
        """Release the container's threads if its exclusive CPUs change. Reverting drift restores what they had anyway."""
        record = target.state.pods.get(key.pod)
        if self._hierarchy is None or wanted.settings.cpus is None or record is None or has_qos_cgroup(record.pod):
            return None
        groups, paths = located.seen.groups, located.seen.paths
        if (leaf := _find_leaf(key, located)) is None:
            return None
        before, after = groups[leaf].effective, wanted.settings.cpus
        reserved = target.state.policy.reserved_cpus

        last = self._placements.get(key)
        if key in self.behind:
            exclusive_before = self.behind[key]
        elif last is not None:
            exclusive_before = last.exclusive
        else:
            exclusive_before = guess_exclusive_cpus(before, target.state.grants.cpu.default, reserved)
        # A released container returns to its CPUs when pinning resumes, and its bound threads are then still right.
        exclusive = exclusive_before if target.released else wanted.own
        placement = self._placements[key] = _Placement(exclusive, uses_pool=after != wanted.own)
        is_new_change = placement != last if last is not None else before != after and key not in self.behind
        is_retry = key in self.behind and (retries or not self._reasons.get(key))
        if not (exclusive or exclusive_before) or not (is_new_change or is_retry):
            return None

        is_found_unpinned = last is None and not exclusive_before and admitted_by_kubelet(record.source)
        change = CpusetChange(
            before=before,
            after=after,
            exclusive_before=exclusive_before,
            first=_get_first_cpus(target, key),
            is_found_unpinned=is_found_unpinned,
        )
        move = ThreadMove(self._hierarchy, self._scheduler, paths[leaf], change, target.machine.topology.all)
        self.behind[key] = exclusive_before
        move.release()
        inherited = move.read_inherited_affinity()
        if is_new_change and (lost := find_lost_bindings(change, move.counts, reserved, inherited)):
            self._lost[key] = lost
        return move

    def begin_period(self, located: Located) -> None:
        """Give `check` its time for a period, and all containers if it has finished its round."""
        self._seconds_left = min(self._seconds_left + _CHECK_SECONDS, _CHECK_SECONDS)
        self._unchecked = self._unchecked or list(located.tasks)

    def check(self, target: EnforcementTarget, intents: Intents, located: Located, is_idle: Callable[[], bool]) -> bool:
        """Release the stray threads of one container after another. Return whether a verdict is now outdated.

        is_idle: returns whether nothing waits for the loop. If something does, the next call continues.
        """
        is_outdated = False
        while self._unchecked and self._seconds_left > 0 and is_idle():
            key, started = self._unchecked.pop(), self._cpu_clock()
            if key in located.tasks and key not in self.behind:  # a pass repeats the move of one that is behind
                reason = self._check_container(target, key, intents.of(key), located)
                is_outdated |= reason != self._reasons.get(key, "")
                self._reasons[key] = reason
            self._seconds_left -= self._cpu_clock() - started
        return is_outdated

    def _check_container(
        self, target: EnforcementTarget, key: ContainerCgroup, wanted: Intent, located: Located
    ) -> str:
        leaf, after = _find_leaf(key, located), wanted.settings.cpus
        if self._hierarchy is None or leaf is None or after is None or not located.tasks[key].is_managed:
            return ""
        group = located.seen.paths[leaf]
        try:
            before = self._hierarchy.read_effective_cpuset(group)[0]  # `located` is from before the last writes
        except CgroupError:  # a pass reports it
            return ""
        change = CpusetChange(before=before, after=after, first=_get_first_cpus(target, key))
        return ThreadMove(self._hierarchy, self._scheduler, group, change, target.machine.topology.all).check()

    def correct_verdicts(
        self, verdicts: Mapping[ContainerCgroup, ContainerVerdict]
    ) -> Mapping[ContainerCgroup, ContainerVerdict]:
        """Return the verdicts, in which a container is not `applied` if its threads have not followed."""
        corrected = {}
        for key, reason in self._reasons.items():
            if reason and key in verdicts:
                corrected[key] = ContainerVerdict(EnforcementStatus.NOT_APPLIED, reason)
        return {**verdicts, **corrected} if corrected else verdicts

    def take_lost_bindings(self) -> Mapping[ContainerCgroup, LostBindings]:
        """Return the containers whose bound threads have lost CPUs since the last call."""
        lost, self._lost = self._lost, {}
        return lost

    def forget_ended(self, running: Collection[ContainerCgroup], pods: Collection[str]) -> None:
        """Forget the other containers. One that is behind stays with its pod, because a new agent finds it only later."""
        self._placements = {key: each for key, each in self._placements.items() if key in running}
        self.behind = {key: cpus for key, cpus in self.behind.items() if key.pod in pods}
        self._reasons = {key: reason for key, reason in self._reasons.items() if key in self.behind or key in running}


def _find_leaf(key: ContainerCgroup, located: Located) -> ContainerCgroup | None:
    """Return the cgroup that has the container's threads, unless it could not be read."""
    for leaf in (replace(key, inner=True), key):
        if leaf in located.seen.groups:
            return leaf
    return None


def _get_first_cpus(target: EnforcementTarget, key: ContainerCgroup) -> CPUSet:
    """Return the cpuset with which the container started; empty if no decision has recorded it yet."""
    record = target.state.pods.get(key.pod)
    start = record.starts.get(key.container) if record is not None else None
    return start.cpus if start is not None and key.instance in ("", start.instance) else CPUSet()
