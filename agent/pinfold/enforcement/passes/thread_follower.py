"""Makes running programs follow their containers' exclusive CPUs, in each pass that changes them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import NamedTuple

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


class _Placement(NamedTuple):
    """What a change of the shared pool leaves unchanged about a container's CPUs."""

    exclusive: CPUSet
    uses_pool: bool


class ThreadFollower:
    """Used only by the reconcile loop."""

    def __init__(self, hierarchy: Hierarchy | None, scheduler: Scheduler) -> None:
        # The containers whose threads have not followed yet, with their earlier exclusive CPUs. `late_starts` saves them.
        self.behind: dict[ContainerCgroup, CPUSet] = {}
        self._hierarchy = hierarchy
        self._scheduler = scheduler
        self._placements: dict[ContainerCgroup, _Placement] = {}  # as of each container's last pass
        self._reasons: dict[ContainerCgroup, str] = {}  # for the containers in `behind`
        self._lost: dict[ContainerCgroup, LostBindings] = {}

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
        leaf = inner if (inner := replace(key, inner=True)) in groups else key
        if leaf not in groups:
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
            before=before, after=after, exclusive_before=exclusive_before, is_found_unpinned=is_found_unpinned
        )
        move = ThreadMove(self._hierarchy, self._scheduler, paths[leaf], change, target.machine.topology.all)
        self.behind[key] = exclusive_before
        move.release()
        inherited = move.read_inherited_affinity()
        if is_new_change and (lost := find_lost_bindings(change, move.counts, reserved, inherited)):
            self._lost[key] = lost
        return move

    def correct_verdicts(
        self, verdicts: Mapping[ContainerCgroup, ContainerVerdict]
    ) -> Mapping[ContainerCgroup, ContainerVerdict]:
        """Return the verdicts, in which a container is not `applied` if its threads have not followed."""
        corrected = {}
        for key in self.behind:
            if key in verdicts and (reason := self._reasons.get(key)):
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
        self._reasons = {key: reason for key, reason in self._reasons.items() if key in self.behind}
