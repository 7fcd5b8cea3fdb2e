"""Tracks whether each container's allocation is enforced, and logs changes of that status."""

import logging
import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.rules.verification import (
    UNCHECKED,
    ContainerVerdict,
    EnforcementStatus,
    NodeVerification,
    apply_grace_period,
)
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.derived import reuse_equal_values
from pinfold.policies.pods.host_workloads import PIN_COMMAND_SECONDS
from pinfold.support.log import log_event

_log = logging.getLogger("pinfold")


class ContainerVerifier:
    """Determines whether each container's allocation is enforced, based on the latest cgroup check.

    Used only by the reconcile loop.

    clock: returns monotonic seconds.
    """

    def __init__(self, enforcement: Enforcement, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._changing_since: Mapping[ContainerCgroup, float] = {}  # the failures that a running command may explain
        self._enforcement = enforcement
        self._missing_since: Mapping[ContainerCgroup, float] = {}
        self._inputs: object = None  # the inputs from which `verification` was computed
        self._logged: frozenset[ContainerCgroup] = frozenset()
        self._disabled = "" if enforcement.tasks is not None else enforcement.disabled_reason
        self.verification = NodeVerification(disabled=self._disabled)

    def update(self, snapshot: Snapshot, unreachable_sources: Collection[str]) -> None:
        """Recompute the verification status of all containers.

        unreachable_sources: the pod sources whose pod statuses may be stale.
        """
        pods = snapshot.state.pods
        pins = self._enforcement.slices.health if self._enforcement.slices is not None else self.verification.pins
        is_complete = self._enforcement.has_checked_containers
        running, generations = self._enforcement.running_containers, self._enforcement.checked_generations
        inputs = (pods, self._enforcement.verdicts, running, generations, pins, is_complete)
        if self._disabled or (inputs == self._inputs and not self._missing_since and not self._changing_since):
            return
        self._inputs = inputs
        found = {**dict.fromkeys(running, UNCHECKED), **self._enforcement.verdicts}
        verdicts, self._missing_since = apply_grace_period(
            {key: each for key, each in found.items() if key.pod in pods},
            self._missing_since,
            self._clock(),
            snapshot.rules.options.resync_seconds,
            {uid for uid, record in pods.items() if record.source in unreachable_sources}
            if unreachable_sources
            else (),
        )
        self._log_changes(snapshot, verdicts)
        verification = NodeVerification.from_verdicts(verdicts, generations)
        by_pod = reuse_equal_values(self.verification.by_pod, verification.by_pod)
        checked = reuse_equal_values(self.verification.checked, verification.checked)
        self.verification = replace(verification, by_pod=by_pod, checked=checked, pins=pins, is_complete=is_complete)

    def _log_changes(self, snapshot: Snapshot, verdicts: Mapping[ContainerCgroup, ContainerVerdict]) -> None:
        now = self._clock()
        self._changing_since = {
            key: self._changing_since.get(key, now)
            for key, each in verdicts.items()
            if each.may_be_changing and key not in self._logged
        }
        unsettled = {key for key, since in self._changing_since.items() if now - since < PIN_COMMAND_SECONDS}
        failing = frozenset(key for key, each in verdicts.items() if each.outcome is EnforcementStatus.NOT_APPLIED)
        failing -= unsettled
        for key in sorted(failing ^ self._logged, key=str):
            if key in verdicts:
                verdict = verdicts[key]
                log_event(
                    _log,
                    logging.WARNING if key in failing else logging.INFO,
                    "allocation checked",
                    pod=snapshot.state.pods[key.pod].pod.namespaced_name,
                    container=key.container,
                    outcome=verdict.outcome,
                    reason=verdict.reason,
                )
        self._logged = failing
