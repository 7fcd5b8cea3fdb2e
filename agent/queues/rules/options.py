"""Options of the queue rules: arguments of KAI's plugin, the KAI release to follow, and pinfold's own."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Self

from agent.errors import BadInputError
from agent.formats.kai_settings import ACTIONS
from agent.model.queue import ResourceQuantities


class Profile(StrEnum):
    """The upstream release whose answers are given: v0.18.0, or main of October 2026."""

    V0_18 = "0.18"
    MAIN = "main"

    @property
    def tolerance(self) -> float:
        """How far an amount may be above a bound and still fit: main forgives float noise ("0.1 + 0.2 GPU, quota 0.3")."""
        return 1e-9 if self is Profile.MAIN else 0.0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises BadInputError for anything but the two names."""
        try:
            return cls(text)
        except ValueError:
            raise BadInputError(f"unknown queue profile {text!r}", hint='choose "0.18" or "main"') from None


@dataclass(frozen=True, slots=True)
class QueueOptions:
    """Settings of KAI's scheduler and its plugins, and pinfold's own."""

    k_value: float = 1.0  # how strongly historical usage counts against a queue; negative is 0
    saturation_multiplier: float = 1.0  # upstream's `relcaimerSaturationMultiplier`; below 1 is 1
    queue_priority_in_quota_reclaim: bool = False  # in-quota reclaim by queue priority
    profile: Profile = Profile.V0_18  # the upstream release
    forbid_take_back: bool = False  # ours, off as upstream: refuse a reclaim whose victims could take back at once
    steady_fair_share_reclaim: bool = False  # reclaim by shares that do not depend on what queues ask for now
    deferred_resize_preemption: bool = False  # take others' pods where a resize is deferred
    most_moved: int = 16  # jobs of which one consolidation moves pods; 0: no consolidation; -1: no bound
    staleness_seconds: float = 60.0  # how long a gang may run with too few pods; negative: for ever
    preempt_min_runtime: float = 0.0  # seconds, where no queue says it
    reclaim_min_runtime: float = 0.0
    reclaim_resolve: str = "lca"  # whose minimum runtime counts in a reclaim: below the common ancestor, or "queue"
    actions: tuple[str, ...] = ACTIONS  # of a cycle, in their order
    spread: tuple[str, ...] = ()  # "gpu", "cpu": pods with GPUs, and pods without, go to the emptiest node
    consolidating_reclaim: bool = True  # a victim that finds another node is no loss to its queue
    scheduling_signatures: bool = True  # an action passes over jobs that are no smaller than one that failed
    search_effort: int = 20_000  # ours: victims that are looked at before searches are shortened; some seconds
    quota_by_priority: bool = False  # ours: quotas that exceed the capacity are granted in priority order
    # by queue name, as a fraction of the cluster's capacity
    past_usage: Mapping[str, ResourceQuantities] = field(default_factory=dict, hash=False)
    k_value_given: bool = field(default=False, compare=False)  # set explicitly, so the user expects an effect
    ignored_settings: tuple[str, ...] = ()  # names in KAI's objects that have no equivalent here; results report them

    def __post_init__(self) -> None:
        object.__setattr__(self, "k_value", max(0.0, self.k_value))
        object.__setattr__(self, "saturation_multiplier", max(1.0, self.saturation_multiplier))

    def with_settings(self, settings: Mapping[str, object], given: Collection[str] = ()) -> QueueOptions:
        """With what KAI's own objects set, except for options that were given. Both by their names here."""
        found: dict[str, Any] = {}
        for name, (key, kind) in _SETTINGS.items():
            value = None if self.profile is Profile.V0_18 and key in LATER_SETTINGS else settings.get(key)
            if name not in given and isinstance(value, kind) and not (kind is not bool and isinstance(value, bool)):
                found[name] = value if kind in (bool, str, tuple) else float(value)
        return replace(self, **found, k_value_given=self.k_value_given or "k_value" in found)


_SETTINGS: Mapping[str, tuple[str, Any]] = {  # by option, the name in KAI's objects
    "k_value": ("kValue", int | float),
    "saturation_multiplier": ("relcaimerSaturationMultiplier", int | float),
    "queue_priority_in_quota_reclaim": ("queuePriorityInQuotaReclaim", bool),
    "steady_fair_share_reclaim": ("steadyFairShareReclaim", bool),
    "deferred_resize_preemption": ("deferred-resize-preemption", bool),
    "most_moved": ("max-consolidation-preemptees", int | float),
    "staleness_seconds": ("default-staleness-grace-period", int | float),
    "preempt_min_runtime": ("defaultPreemptMinRuntime", int | float),
    "reclaim_min_runtime": ("defaultReclaimMinRuntime", int | float),
    "reclaim_resolve": ("reclaimResolveMethod", str),
    "actions": ("actions", tuple),
    "spread": ("placementStrategy", tuple),
    "consolidating_reclaim": ("allow-consolidating-reclaim", bool),
    "scheduling_signatures": ("use-scheduling-signatures", bool),
}

READ_SETTINGS = frozenset(key for key, _ in _SETTINGS.values())  # the names in KAI's objects
LATER_SETTINGS = frozenset({"steadyFairShareReclaim", "deferred-resize-preemption"})  # that 0.18 does not know
