"""Options of the queue rules: the arguments of KAI's plugin, the KAI release to follow, and pinfold's extensions."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Self

from pinfold.errors import BadInputError
from pinfold.parts.queues.formats.kai_settings import ACTIONS
from pinfold.parts.queues.values import ResourceQuantities

HOST_ACTIONS = ("allocate", "reclaim")  # an agent moves no pod, and evicts none for a pod of the same queue


class Profile(StrEnum):
    """The KAI-Scheduler version whose behavior is reproduced: v0.18.0, or v0.19.0, whose other name is `main`.

    v0.19.0 compares amounts with a tolerance, and distributes leftover units within a priority level first. It also supports
    semi-preemptible pod groups, whose core pods (`minMember`, `minSubGroup`, `minNonPreemptible`) are never evicted.
    """

    V0_18 = "0.18"
    MAIN = "main"

    @property
    def tolerance(self) -> float:
        """The amount by which a value may exceed a limit or quota and still fit.

        KAI 0.19 tolerates floating-point error, so that 0.1 + 0.2 GPUs fit a quota of 0.3.
        """
        return 1e-9 if self is Profile.MAIN else 0.0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a profile name. Raises BadInputError unless it is in PROFILE_NAMES."""
        try:
            return cls("main" if text == "0.19" else text)
        except ValueError:
            raise BadInputError(f"unknown queue profile {text!r}", hint='choose "0.18" or "0.19"') from None


@dataclass(frozen=True, slots=True)
class QueueOptions:
    """The settings of KAI's scheduler and its plugins, and of pinfold's extensions."""

    k_value: float = 1.0  # how strongly past usage counts against a queue; a negative value is treated as 0
    saturation_multiplier: float = 1.0  # upstream's `relcaimerSaturationMultiplier`; a value below 1 is treated as 1
    queue_priority_in_quota_reclaim: bool = False  # in-quota reclaim by queue priority
    profile: Profile = Profile.V0_18  # the upstream release
    forbid_take_back: bool = False  # pinfold extension: reject a reclaim that its victims could immediately reverse
    steady_fair_share_reclaim: bool = False  # reclaim by shares that do not depend on the queues' current requests
    deferred_resize_preemption: bool = False  # evict other pods to make room for a deferred resize
    most_moved: int = 16  # the maximum number of jobs that one consolidation moves; 0 disables it, -1 is unlimited
    staleness_seconds: float = 60.0  # how long a gang may run with too few pods; negative is unlimited
    preempt_min_runtime: float = 0.0  # seconds; the default if no queue sets it
    reclaim_min_runtime: float = 0.0
    # which minimum runtime applies in a reclaim: "lca" (below the common ancestor) or "queue"
    reclaim_resolve: str = "lca"
    actions: tuple[str, ...] = ACTIONS  # the actions of a scheduling cycle, in order
    spread: tuple[str, ...] = ()  # "gpu" spreads pods with GPUs across nodes; "cpu" spreads pods without
    consolidating_reclaim: bool = True  # a victim that moves to another node does not count as reclaimed
    scheduling_signatures: bool = True  # an action skips jobs that are no smaller than one that already failed
    # pinfold extension: the number of victims to examine before searches are shortened; the default takes a few seconds
    search_effort: int = 20_000
    quota_by_priority: bool = False  # pinfold extension: assign quotas in priority order if they exceed the capacity
    # By queue name, as a fraction of the cluster's capacity. No frozendict: saved evictions have a hash of this class's repr.
    past_usage: Mapping[str, ResourceQuantities] = field(default_factory=dict, hash=False)
    # the user set `k_value` explicitly, and so expects it to have an effect
    k_value_given: bool = field(default=False, compare=False)
    # KAI settings that pinfold does not implement; they are listed in the results
    ignored_settings: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "k_value", max(0.0, self.k_value))
        object.__setattr__(self, "saturation_multiplier", max(1.0, self.saturation_multiplier))

    def with_settings(self, settings: Mapping[str, object], given: Collection[str] = ()) -> QueueOptions:
        """Return a copy of these options with the settings from KAI's Config and SchedulingShard objects applied.

        given: the names of the explicitly set options, which KAI's settings do not override.
        """
        found: dict[str, Any] = {}
        for name, (key, kind) in _SETTINGS.items():
            value = None if self.profile is Profile.V0_18 and key in LATER_SETTINGS else settings.get(key)
            if name not in given and isinstance(value, kind) and not (kind is not bool and isinstance(value, bool)):
                found[name] = value if kind in (bool, str, tuple) else float(value)
        return replace(self, **found, k_value_given=self.k_value_given or "k_value" in found)


_SETTINGS: Mapping[str, tuple[str, Any]] = frozendict(  # option name -> its name and type in KAI's objects
    k_value=("kValue", int | float),
    saturation_multiplier=("relcaimerSaturationMultiplier", int | float),
    queue_priority_in_quota_reclaim=("queuePriorityInQuotaReclaim", bool),
    steady_fair_share_reclaim=("steadyFairShareReclaim", bool),
    deferred_resize_preemption=("deferred-resize-preemption", bool),
    most_moved=("max-consolidation-preemptees", int | float),
    staleness_seconds=("default-staleness-grace-period", int | float),
    preempt_min_runtime=("defaultPreemptMinRuntime", int | float),
    reclaim_min_runtime=("defaultReclaimMinRuntime", int | float),
    reclaim_resolve=("reclaimResolveMethod", str),
    actions=("actions", tuple),
    spread=("placementStrategy", tuple),
    consolidating_reclaim=("allow-consolidating-reclaim", bool),
    scheduling_signatures=("use-scheduling-signatures", bool),
)

READ_SETTINGS = frozenset(key for key, _ in _SETTINGS.values())  # the names in KAI's objects
LATER_SETTINGS = frozenset({"steadyFairShareReclaim", "deferred-resize-preemption"})  # not supported by 0.18
