"""The queue's part of `pinfold explain`: its verdict on a manifest, and the pods that would be evicted for it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.policy.reconcile.queue_gate import QueueVerdict


@dataclass(frozen=True, slots=True)
class QueueFinding:
    """What a pod's queue decides. The default stands for a pod in no queue."""

    verdict: QueueVerdict = field(default_factory=QueueVerdict)
    victims: Mapping[str, str] = field(default_factory=dict)  # by "namespace/name": the rule that allows the eviction

    def notes(self) -> list[str]:
        """Return the notes of the explanation. A rejection is its result, and not a note."""
        verdict, notes = (
            self.verdict,
            [f"{name} would be evicted for the pod: {rule}" for name, rule in self.victims.items()],
        )
        if verdict.allowed and verdict.is_unchecked:
            return [f"warning: {verdict.message}", *notes]
        return [f"queue {verdict.queue} has room for the pod", *notes] if verdict.allowed and verdict.queue else notes

    def encode(self) -> dict[str, Any]:
        """Return the JSON field `queue`, if the pod is in one."""
        verdict = self.verdict
        fields = {
            "name": verdict.queue,
            "allowed": verdict.allowed,
            "unchecked": verdict.is_unchecked,
            "message": verdict.message,
        }
        return {"queue": {**fields, "victims": list(self.victims)}} if verdict.queue else {}
