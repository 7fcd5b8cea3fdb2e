"""Keeps a bug in the slices of `pinfold pin` from ending a pass over the cgroups of all pods."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import PurePosixPath
from typing import TypeVar

from agent.errors import AgentError
from agent.model.problems import BUG_HINT
from agent.model.state import PodRecord
from agent.node.cgroups.errors import CgroupError
from agent.node.cgroups.slices import WorkloadSlices
from agent.policy.cgroups.intents import Intents
from agent.policy.cgroups.names import CgroupKey, ContainerCgroup
from agent.policy.cgroups.tasks import ContainerTaskLocation
from agent.policy.pods.host_workloads import CONTAINER, is_host_workload

_T = TypeVar("_T")


class ContainedSlices(WorkloadSlices):
    """The methods that run for every pod give a safe result after a bug. The feature `pins` reports it after the pass."""

    _bug: Exception | None = None

    def raise_deferred_error(self) -> None:
        """Raise the last unexpected exception since the previous call, if there was one."""
        bug, self._bug = self._bug, None
        if bug is not None:
            raise bug

    def find(self) -> Mapping[CgroupKey, PurePosixPath]:
        return self._call(super().find) or {}

    def is_running(self, uid: str) -> bool:
        is_running = self._call(partial(super().is_running, uid))
        return is_host_workload(uid) if is_running is None else is_running  # in doubt, a pin keeps its CPUs

    def start(self, uids: Collection[str], intents: Intents) -> Mapping[CgroupKey, CgroupError]:
        return self._call(partial(super().start, uids, intents)) or {}

    def locate_workload_tasks(
        self, records: Mapping[str, PodRecord]
    ) -> Mapping[ContainerCgroup, ContainerTaskLocation]:
        return self._call(partial(super().locate_workload_tasks, records)) or {}

    def remove_unused_slices(self, uids: Collection[str]) -> Mapping[CgroupKey, CgroupError]:
        """This ends a pass. After a bug, no pin is known to have its settings, so each has a fault."""
        faults = dict(self._call(partial(super().remove_unused_slices, uids)) or {})
        if self._bug is not None:
            for uid in filter(is_host_workload, uids):
                faults[ContainerCgroup(uid, CONTAINER)] = CgroupError(uid, "its slice cannot be checked", hint=BUG_HINT)
        return faults

    def _call(self, method: Callable[[], _T]) -> _T | None:
        try:
            return method()
        except AgentError:
            raise
        except Exception as bug:  # noqa: BLE001 - see `raise_deferred_error`
            self._bug = bug
            return None
