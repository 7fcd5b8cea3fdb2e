"""The explanation of a queue decision: one step for each rule that was applied, with its queue, resource and values."""

from dataclasses import dataclass
from enum import StrEnum

from pinfold.parts.queues.rules.quantities import format_amount
from pinfold.parts.queues.values import ResourceName

_DISPLAY_LABELS = frozendict(held="allocated", way="kind")  # by JSON key


class QueueRule(StrEnum):
    """A queue rule. Its value is the displayed text, which states the condition for the rule to pass."""

    CAN_RECLAIM_FAIR_SHARE = "the allocation plus the request is within the fair share"
    CAN_RECLAIM_QUOTA = "with the request added, non-preemptible pods stay within the quota"
    UNDER_QUOTA = "the queue that contains the reclaiming job stays within its quota"
    MAINTAIN_FAIR_SHARE = "maintain fair share: the queue that contains the victim is over its allocatable share"
    GUARANTEE_QUOTA = (
        "guarantee deserved quota: the reclaiming queue stays within quota, and the victim's queue is over quota"
    )
    IN_QUOTA_PRIORITY = "in-quota queue priority: the reclaiming queue stays within quota and has the higher priority"
    QUOTA_CANDIDATE = (
        "the queue that contains the victim is over quota in any requested resource, or exactly at quota in all of them"
    )
    SATURATION = (
        "relative to its fair share, the reclaiming queue uses no more than a sibling queue that loses resources"
    )
    NON_PREEMPTIBLE_QUOTA = (
        "with the request added, non-preemptible pods stay within the quota of the queue and its ancestors"
    )
    NO_TAKE_BACK = "no victim could immediately reverse the reclaim"
    LIMIT = "the allocation plus the request is within the limit"
    QUOTA = CAN_RECLAIM_QUOTA  # an alias, so JSON output names this rule CAN_RECLAIM_QUOTA
    STRICT_LIMIT = "strict mode: pods cannot be upsized if the queue has a limit"
    STRICT_QUOTA = "strict mode: non-preemptible pods cannot be upsized if the queue has a quota"
    RESERVED_LIMIT = "the allocation plus reservations and the request is within the limit"
    RESERVED_QUOTA = "with reservations and the request added, non-preemptible pods stay within the quota"
    DESERVED = "deserved quota: capped at the request and the limit"
    DESERVED_BY_PRIORITY = "deserved quota, assigned by priority: reduced because quotas exceed the capacity"
    OVER_QUOTA = "over-quota share: the surplus is divided in whole units by priority, weight and past usage"
    LEFT_OVER = (
        "rounding remainder: in each priority level, the queues that lost most to rounding get up to one unit each"
    )


@dataclass(frozen=True, slots=True)
class QueueStep:
    """The result of applying one rule to one queue, and optionally to one resource."""

    rule: QueueRule
    queue: str
    holds: bool  # whether the rule passed
    resource: ResourceName | None = None
    amounts: tuple[tuple[str, float], ...] = ()  # labelled amounts in the resource's unit
    values: tuple[tuple[str, float | str], ...] = ()  # labelled plain numbers or names

    def format_details(self) -> list[str]:
        """Return the values that the rule compared as labelled strings, such as "allocated 2 cores"."""
        amounts = [(label, format_amount(self.resource, amount)) for label, amount in self.amounts if self.resource]
        return [f"{_DISPLAY_LABELS.get(label, label)} {value}" for label, value in (*amounts, *self.values)]

    def describe(self) -> str:
        """Return the queue, the rule and the values that it compared."""
        parts = self.format_details()
        subject = f"queue {self.queue}" + (f", {self.resource}" if self.resource is not None else "")
        return f"{subject}: {self.rule}" + (f" ({', '.join(parts)})" if parts else "")

    def __str__(self) -> str:
        return f"{'yes' if self.holds else 'no '}  {self.describe()}"
