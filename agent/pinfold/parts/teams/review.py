"""Keeps the queues' rejections of manifest pods across restarts, and the problems of the pods in queues.

The file `queue_rejections` lists the waiting pods that a valid queue has rejected. Their rejections stand if the agent restarts
while the queues cannot be read. Queues are optional, so their data is not in the state file.
"""

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import sync_directory
from pinfold.checkpoints.small_file import SmallFile
from pinfold.daemon.decide.state import StateManager
from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.model.problems import Problem, ProblemKind
from pinfold.parts.teams.rules.membership import QueueGate
from pinfold.parts.teams.rules.review import (
    StandingRejections,
    check_waiting_pods,
    describe_running_pods,
    describe_waiting_pods,
    find_ignored_priorities,
    find_unknown_preemptibility,
    group_running_pods,
    update_rejections,
)
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.support.log import log_event
from pinfold.support.parsing.fields import Field
from pinfold.support.process.bounded_calls import BoundedCalls

_SCHEMA = 1
_log = logging.getLogger("pinfold")


class QueueRejectionsError(AgentError):
    """The `queue_rejections` file is unreadable, damaged or too new."""

    hint = "pods that were waiting count as rejected until a valid queue allows them; check the disk"


class QueueReview:
    """Reviews the manifest pods after each reconciliation. Other threads may use only `rejected` and `apply_to`.

    source: where the queues are defined, for messages.
    ask_again: returns the queues that check these running pods as new ones; None if those of the reconciliation do.
    is_read_only: whether the state directory must not be written.
    """

    def __init__(
        self,
        state_manager: StateManager,
        source: str,
        ask_again: Callable[[Sequence[Pod]], QueueGate] | None = None,
        *,
        is_read_only: bool = False,
    ) -> None:
        self._state_manager = state_manager
        self._source = source
        self._ask_again = ask_again
        self._is_read_only = is_read_only
        self._calls = state_manager.calls or BoundedCalls()
        path = state_manager.directory / file_names.QUEUE_REJECTIONS
        self._file = SmallFile(path, state_manager.file_ops, _SCHEMA, QueueRejectionsError)
        self._damaged_path = path.with_name(file_names.DAMAGED_QUEUE_REJECTIONS)
        self._saved: frozenset[str] | None = None  # None if the file's content is uncertain
        self._load_error: Problem | None = None  # set while the unusable file is still in place
        self.is_record_lost = False  # until all pods that may have been rejected are known
        self.problems: tuple[Problem, ...] = ()
        try:
            self._saved = self._file.load(_decode_rejections, frozenset[str]())
        except QueueRejectionsError as error:
            self._load_error = Problem.from_error(error, ProblemKind.QUEUES, [self._file.path])
            self.is_record_lost = True
            log_event(_log, logging.ERROR, "queue rejections not read", error=error, hint=error.hint)
        self.rejected = self._saved or frozenset()  # by "namespace/name"

    def apply_to(self, gate: QueueGate) -> QueueGate:
        """Wrap the gate so that `failOpen` cannot admit a pod that was rejected before."""
        return StandingRejections(gate, self.rejected, self.is_record_lost)

    def update(self, gate: QueueGate | None, listing: ManifestListing, *, reclaims: bool = False) -> None:
        """Review the result of a reconciliation.

        gate: the queues that it has used; None if there is no manifest.
        """
        manager = self._state_manager
        state, rule = manager.state, manager.managers.resize_rule
        problems = list(find_unknown_preemptibility(manifest.pod for manifest in listing.pods))
        waiting = {}
        groups: list[list[Pod]] = []
        if gate is not None:
            problems += find_ignored_priorities((manifest.pod for manifest in listing.pods), gate, reclaims=reclaims)
            waiting = check_waiting_pods(gate, state, listing.pods, manager.rejected, rule)
            groups = group_running_pods(state, gate.label, rule)
        if self._ask_again is not None:
            gate = self._ask_again([pods[-1] for pods in groups])
        elif isinstance(gate, StandingRejections):
            gate = gate.gate  # what a running pod already has is not rejected
        for pods in groups:
            assert gate is not None
            problems += describe_running_pods(pods, gate.check(state, pods[-1]), self._source)
        problems += describe_waiting_pods(waiting, self._source)
        before = self.rejected.union(waiting) if self.is_record_lost else self.rejected
        self.rejected = update_rejections(before, waiting, is_complete=not listing.problems)
        if not listing.problems:
            self.is_record_lost = False
        save_error = self._save()
        found = (self._describe_damage(), save_error, *problems)
        self.problems = tuple(problem.escaped() for problem in found if problem)

    def _describe_damage(self) -> Problem | None:
        """Return the problem of an unusable file, or None. It lasts until that file is deleted, also across restarts."""
        path, kept = self._file.path, self._damaged_path
        if self._load_error or not os.path.lexists(kept):
            return self._load_error
        remedy = f"{QueueRejectionsError.hint}, and delete {kept}"
        return Problem(
            f"{path} could not be used, and is kept as {kept.name}", ProblemKind.QUEUES, files=[path], remedy=remedy
        )

    def _save(self) -> Problem | None:
        """Save the rejections if they have changed. Return the problem, or None."""
        if self.rejected == self._saved or self._is_read_only:
            return None
        self._saved = None
        try:
            if self._load_error:
                with suppress(FileNotFoundError):
                    self._calls.run(
                        "queue rejections", partial(self._file.files.rename, self._file.path, self._damaged_path)
                    )
                self._load_error = None
            self._calls.run("queue rejections", partial(_save_rejections, self._file, self.rejected))
        except OSError as error:
            advice = "check the disk; a restart would forget which pods the queues have rejected"
            return Problem(
                f"{self._file.path}: {error.strerror}", ProblemKind.QUEUES, files=[self._file.path], remedy=advice
            )
        self._saved = self.rejected
        return None


def _decode_rejections(root: Field) -> frozenset[str]:
    return frozenset(pod.text() for pod in root["pods"].elements())


def _save_rejections(file: SmallFile, pods: frozenset[str]) -> None:
    file.save({"pods": sorted(pods)})
    sync_directory(file.files, file.path.parent)
