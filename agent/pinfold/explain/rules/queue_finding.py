"""The queue's part of `pinfold explain`: its verdict on a manifest, and the pods that would be evicted for it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.observation import RejectedPod
from pinfold.reconcile.preview import WaitPreview
from pinfold.reconcile.queue_gate import QueueVerdict
lazy from pinfold.reconcile.steps.reconciliation import Handlers


@dataclass(frozen=True, slots=True)
class QueueFinding:
    """What a pod's queue decides. The default stands for a pod in no queue."""

    verdict: QueueVerdict = field(default_factory=QueueVerdict)
    wait: WaitPreview = field(default_factory=WaitPreview)
    names: Mapping[str, str] = frozendict()  # "namespace/name" of each victim, by UID
    rejection: RejectedPod | None = None  # of a new pod; it replaces the node's result
    rule: str = ""  # the rule behind that rejection

    def notes(self) -> list[str]:
        """Return the notes of the explanation. A rejection is its result, and not a note."""
        verdict = self.verdict
        notes = [self.wait.obstacle] if self.wait.obstacle else []
        for victim in self.wait.victims:
            units = f"; {', '.join(victim.units)} would stop with it" if victim.units else ""
            notes.append(f"{self.names[victim.uid]} would be evicted for the pod: {victim.message}{units}")
        if self.wait.held_back:
            return notes
        if verdict.allowed and verdict.is_unchecked:
            return [f"warning: {verdict.message}", *notes]
        return [f"queue {verdict.queue} has room for the pod", *notes] if verdict.allowed and verdict.queue else notes


class QueuePreview(Protocol):
    """What the queues would do about a manifest."""

    @property
    def handlers(self) -> Handlers: ...
    def keeps_queue(self, record: PodRecord, desired: DesiredPod) -> bool: ...
    def check_edit(self, state: State, record: PodRecord, desired: DesiredPod) -> QueueFinding: ...
    def check_new_pod(self, state: State, pod: Pod, *, has_room: bool) -> QueueFinding: ...
