"""Lets the start gate follow the reconcile loop's passes over the cgroups, without a request to the loop."""

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from pinfold.enforcement.passes.narrowing import Narrowing
from pinfold.enforcement.rules.intents import Intent
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import CgroupKey
from pinfold.model.cpuset import CPUSet


@dataclass(frozen=True, slots=True)
class Applied:
    """What the last completed pass has applied. The fields other than `target` are those of `Enforcement`."""

    target: EnforcementTarget | None = None  # None before the first pass
    narrowing: Narrowing = field(default_factory=Narrowing)
    postponed: Mapping[CgroupKey, Intent] = frozendict()

    def has_made_room(self, saved: EnforcementTarget, uid: str, container: str) -> bool:
        """Return whether other pods have left a container's CPUs, and are not confined where its pod could take their memory."""
        if saved.released:
            return True
        cpus = saved.state.grants.cpu.entries.get(uid, {}).get(container, CPUSet())
        if self.target is None or self.target.released:
            return not cpus
        if not cpus <= self.target.state.grants.cpu.held_by(uid):
            return False
        is_unchanged = saved.state.pods.get(uid) == self.target.state.pods.get(uid)  # others have caused any overflow
        return is_unchanged or saved.overflows.keys() <= self.target.overflows.keys()

    def find_returning_cpus(self, saved: EnforcementTarget) -> CPUSet:
        """Return the CPUs that have returned to the shared pool, but that no pass has added to its cgroups yet."""
        if self.target is None:
            return CPUSet()
        return saved.state.grants.cpu.default - self.target.state.grants.cpu.default


class Progress:
    """The latest `Applied`, and a way to wait for the reconcile loop. Thread-safe."""

    def __init__(self) -> None:
        self.applied = Applied()
        self._changed = threading.Condition()

    def publish(self, applied: Applied) -> None:
        """Record a completed pass."""
        self.applied = applied
        self.notify()

    def notify(self) -> None:
        """Make `wait_for` check its condition again, for example because a new state was saved."""
        with self._changed:
            self._changed.notify_all()

    def wait_for(self, is_done: Callable[[], bool], due: float) -> bool:
        """Wait until `is_done` returns true, or until the monotonic time `due`. Return its last result."""
        with self._changed:
            return self._changed.wait_for(is_done, max(due - time.monotonic(), 0.0))
