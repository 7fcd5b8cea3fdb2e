from collections.abc import Sequence
from dataclasses import replace

import pytest

from pinfold.errors import BadInputError
from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.reclaim import (
    Reclaimer,
    ReclaimResult,
    Strategy,
    Victims,
    can_reclaim,
    explain,
    keeps_victim,
    level_queues,
    reclaimable,
)
from pinfold.parts.queues.rules.reclaim_decision import decide_reclaim
from pinfold.parts.queues.values import QueueShare, ResourceName, ResourceQuantities
from tests.parts.queues.build import amounts, by_name, queue, share

OFF = QueueOptions()
ON = QueueOptions(queue_priority_in_quota_reclaim=True)


def queue_with_allocation(
    name: str,
    gpu: float,
    *,
    quota: float,
    fair: float,
    limit: float = -1,
    parent: str = "",
    priority: int = 100,
    fixed: float = 0,
) -> QueueShare:
    of = queue(name, parent, priority=priority, gpu=(quota, limit))
    return share(of, allocated=amounts(gpu=gpu), non_preemptible=amounts(gpu=fixed), fair=amounts(gpu=fair))


def gpu_reclaimer(name: str, gpu: float, *, preemptible: bool = True) -> Reclaimer:
    return Reclaimer(name, amounts(gpu=gpu), preemptible)


def gpu_victims(name: str, *gpus: float) -> Victims:
    return Victims(name, tuple(amounts(gpu=gpu) for gpu in gpus))


# KAI-Scheduler#2064: capacity 12, quotas 8 and 8, B runs 8, A requests 8.
A, B = (
    queue_with_allocation("a", 0, quota=8, fair=8, priority=90),
    queue_with_allocation("b", 8, quota=8, fair=8, priority=80),
)


@pytest.mark.parametrize(
    ("a", "b", "ask", "options", "allowed"),
    [
        pytest.param(A, B, 8, OFF, False, id="quota protects without the flag"),
        pytest.param(A, B, 8, ON, True, id="higher priority reclaims with the flag"),
        pytest.param(A, queue_with_allocation("b", 8, quota=8, fair=8, priority=90), 8, ON, False, id="equal priority"),
        pytest.param(
            queue_with_allocation("a", 1, quota=8, fair=9, priority=90),
            B,
            8,
            ON,
            False,
            id="the reclaimer would leave its quota",
        ),
        pytest.param(
            A,
            queue_with_allocation("b", 8, quota=2, fair=2, priority=80),
            8,
            OFF,
            True,
            id="over-quota victim needs no flag",
        ),
    ],
)
def test_queue_priority_can_override_quota_protection_when_enabled(
    a: QueueShare, b: QueueShare, ask: float, options: QueueOptions, allowed: bool
) -> None:
    shares = by_name([a, b])
    assert decide_reclaim(shares, gpu_reclaimer("a", ask), [gpu_victims("b", 4, 4)], options).allowed is allowed


def test_victim_queue_cannot_reverse_priority_based_reclaim() -> None:
    after = by_name(
        [
            queue_with_allocation("a", 8, quota=8, fair=8, priority=90),
            queue_with_allocation("b", 0, quota=8, fair=8, priority=80),
        ]
    )
    for options in (OFF, ON):
        assert not decide_reclaim(after, gpu_reclaimer("b", 8), [gpu_victims("a", 8)], options).allowed
        assert not decide_reclaim(after, gpu_reclaimer("b", 4), [gpu_victims("a", 8)], options).allowed


def test_reclaim_between_departments_compares_department_priorities() -> None:
    shares = by_name(
        [
            queue_with_allocation("north", 0, quota=8, fair=8, priority=10),
            queue_with_allocation("south", 8, quota=8, fair=8, priority=20),
            queue_with_allocation("a", 0, quota=8, fair=8, parent="north", priority=90),
            queue_with_allocation("b", 8, quota=8, fair=8, parent="south", priority=80),
        ]
    )
    level = level_queues(shares, "a", "b")
    assert level is not None
    assert (level.reclaimer_side.queue.name, level.victim_side.queue.name) == ("north", "south")
    assert not reclaimable(shares, gpu_reclaimer("a", 8), [gpu_victims("b", 8)], ON).allowed
    higher = {**shares, "north": replace(shares["north"], queue=replace(shares["north"].queue, priority=30))}
    assert reclaimable(higher, gpu_reclaimer("a", 8), [gpu_victims("b", 8)], ON).by_strategy("b") == (
        Strategy.IN_QUOTA_QUEUE_PRIORITY,
    )


def test_comparing_queue_with_its_ancestor_uses_ancestor_for_both_sides() -> None:
    shares = by_name(
        [queue_with_allocation("top", 1, quota=1, fair=1), queue_with_allocation("a", 1, quota=1, fair=1, parent="top")]
    )
    for pair in (("a", "top"), ("top", "a"), ("top", "top")):
        level = level_queues(shares, *pair)
        assert level is not None
        assert level.reclaimer_side is level.victim_side is shares["top"]
    assert level_queues(shares, "a", "gone") is None
    assert level_queues(shares, "gone", "a") is None


def test_reclaim_strategy_is_reevaluated_for_each_eviction() -> None:
    shares = by_name(
        [
            queue_with_allocation("a", 0, quota=4, fair=4, priority=2),
            queue_with_allocation("b", 10, quota=4, fair=8, priority=1),
        ]
    )
    verdict = reclaimable(shares, gpu_reclaimer("a", 4), [gpu_victims("b", 3, 3, 3)], ON)
    assert (verdict.allowed, verdict.steps) == (True, ())
    assert verdict.by_strategy("b") == (
        Strategy.MAINTAIN_FAIR_SHARE,
        Strategy.GUARANTEE_DESERVED_QUOTA,
        Strategy.IN_QUOTA_QUEUE_PRIORITY,
    )
    steps = [explain(taken, ON) for taken in verdict.taken]
    assert [step.rule for step in steps] == [
        QueueRule.MAINTAIN_FAIR_SHARE,
        QueueRule.GUARANTEE_QUOTA,
        QueueRule.IN_QUOTA_PRIORITY,
    ]
    assert [dict(step.amounts).get("held") for step in steps] == [10, 7, None]
    assert dict(steps[2].values) == {"priority": 2, "victim's side": "b", "its priority": 1}
    assert all(step.holds for step in steps)
    refused = reclaimable(shares, gpu_reclaimer("a", 4), [gpu_victims("b", 3, 3, 3)], OFF)
    assert not refused.allowed
    assert len(refused.taken) == 2
    assert refused.refusal is not None
    assert refused.refusal.rule is QueueRule.GUARANTEE_QUOTA


def test_reclaim_eligibility_ignores_ancestor_queues() -> None:
    shares = by_name(
        [
            queue_with_allocation("top", 9, quota=1, fair=1),
            queue_with_allocation("a", 1, quota=2, fair=3, parent="top", fixed=1),
        ]
    )
    assert can_reclaim(shares, gpu_reclaimer("a", 2), OFF).allowed
    refused = can_reclaim(shares, gpu_reclaimer("a", 3), OFF)
    assert (refused.allowed, refused.steps[-1].rule) == (False, QueueRule.CAN_RECLAIM_FAIR_SHARE)
    assert can_reclaim(shares, gpu_reclaimer("a", 1, preemptible=False), OFF).allowed
    refused = can_reclaim(shares, gpu_reclaimer("a", 2, preemptible=False), OFF)
    assert refused.refusal is not None
    assert refused.refusal == QueueStep(
        QueueRule.CAN_RECLAIM_QUOTA, "a", False, ResourceName.GPU, (("would be", 3.0), ("bound", 2.0))
    )


@pytest.mark.parametrize(
    ("ask", "victim", "options", "kept"),
    [
        pytest.param(
            9,
            queue_with_allocation("b", 9, quota=4, fair=8),
            OFF,
            True,
            id="over quota itself: victims over their share",
        ),
        pytest.param(
            9,
            queue_with_allocation("b", 8, quota=4, fair=8),
            OFF,
            False,
            id="over quota itself: no queue within its share",
        ),
        pytest.param(1, queue_with_allocation("b", 5, quota=4, fair=8), OFF, True, id="in quota: victims over quota"),
        pytest.param(
            1, queue_with_allocation("b", 4, quota=4, fair=8), OFF, True, id="victim exactly at quota is a candidate"
        ),
        pytest.param(
            1, queue_with_allocation("b", 3, quota=4, fair=8), OFF, False, id="in quota: no queue below quota"
        ),
        pytest.param(
            1, queue_with_allocation("b", 3, quota=4, fair=8, priority=99), ON, True, id="flag: lower priority"
        ),
        pytest.param(1, queue_with_allocation("b", 3, quota=4, fair=8), ON, False, id="flag: equal priority"),
        pytest.param(1, queue_with_allocation("b", 3, quota=-1, fair=8), OFF, True, id="unlimited quota is ignored"),
    ],
)
def test_victim_filter_selects_candidate_queues(
    ask: float, victim: QueueShare, options: QueueOptions, kept: bool
) -> None:
    shares = by_name([queue_with_allocation("a", 0, quota=4, fair=20), victim])
    assert keeps_victim(shares, gpu_reclaimer("a", ask), "b", options).allowed is kept
    assert keeps_victim(shares, gpu_reclaimer("a", ask), "gone", options) == ReclaimResult(True, ())


def test_reclaim_cannot_leave_reclaimer_more_saturated_than_victim() -> None:
    shares = by_name([queue_with_allocation("a", 4, quota=1, fair=4), queue_with_allocation("b", 12, quota=1, fair=8)])
    assert reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("b", 1)], OFF).allowed  # 5/4 < 11/8
    refused = reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("b", 3)], OFF)  # 5/4 >= 9/8
    assert refused.refusal is not None
    assert refused.refusal == QueueStep(
        QueueRule.SATURATION,
        "a",
        False,
        ResourceName.GPU,
        (("held", 5.0), ("fair share", 4.0)),
        (("saturation", 1.25), ("times", 1.0), ("sibling", "b"), ("sibling saturation", 1.125)),
    )
    assert not reclaimable(
        shares, gpu_reclaimer("a", 1), [gpu_victims("b", 1)], QueueOptions(saturation_multiplier=2)
    ).allowed
    assert QueueOptions(saturation_multiplier=0.1).saturation_multiplier == 1


def test_non_preemptible_reclaimer_must_fit_every_ancestor_quota() -> None:
    shares = by_name(
        [
            queue_with_allocation("top", 4, quota=4, fair=9, fixed=4),
            queue_with_allocation("a", 0, quota=4, fair=4, parent="top"),
            queue_with_allocation("b", 9, quota=1, fair=1),
        ]
    )
    assert reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("b", 1)], OFF).allowed
    refused = reclaimable(shares, gpu_reclaimer("a", 1, preemptible=False), [gpu_victims("b", 1)], OFF)
    assert refused.refusal is not None
    assert (refused.refusal.rule, refused.refusal.queue) == (QueueRule.NON_PREEMPTIBLE_QUOTA, "top")


def test_unknown_queue_error_names_the_queue() -> None:
    shares = by_name([A])
    with pytest.raises(BadInputError, match="nowhere") as ours:
        can_reclaim(shares, gpu_reclaimer("nowhere", 1), OFF)
    with pytest.raises(BadInputError, match="nowhere") as theirs:
        reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("nowhere", 1)], OFF)
    assert ours.value.hint == theirs.value.hint == "use a queue that exists in the snapshot"


def test_decision_explains_why_victim_queue_was_excluded() -> None:
    shares = by_name([A, queue_with_allocation("b", 7, quota=8, fair=8, priority=80)])
    decision = decide_reclaim(shares, gpu_reclaimer("a", 8), [gpu_victims("b", 7)], OFF)
    assert not decision.allowed
    assert decision.scenario is None
    assert decision.gate.allowed
    assert decision.steps[-1].rule is QueueRule.QUOTA_CANDIDATE
    assert "queue b" in str(decision.filtered["b"].steps[-1])


def test_reclaim_candidates_are_chosen_by_requested_resources_only() -> None:
    """The victim is over its GPU quota but under its CPU quota, and only CPUs are requested."""
    ours = share(queue("poor", cpu=(4000, -1), gpu=(4, -1)))
    theirs = share(queue("rich", cpu=(4000, -1), gpu=(1, -1)), allocated=amounts(cpu=1000, gpu=3))
    shares, options = by_name([ours, theirs]), QueueOptions()
    for_cpu, for_gpu, for_both = (
        keeps_victim(shares, Reclaimer("poor", wanted, True), "rich", options)
        for wanted in (amounts(cpu=1000), amounts(gpu=1), amounts(cpu=1000, gpu=1))
    )
    assert (for_cpu.allowed, for_gpu.allowed, for_both.allowed) == (False, True, True)
    told = [(step.rule, step.queue, step.holds, step.resource) for step in for_cpu.steps]
    assert told == [
        (QueueRule.UNDER_QUOTA, "poor", True, None),
        (QueueRule.QUOTA_CANDIDATE, "rich", False, ResourceName.CPU),
    ]
    assert dict(for_cpu.steps[1].amounts) == {"allocated": 1000.0, "quota": 4000.0}


def test_queue_exactly_at_quota_is_a_reclaim_candidate() -> None:
    shares = by_name(
        [share(queue("poor", cpu=(4000, -1))), share(queue("even", cpu=(1000, -1)), allocated=amounts(cpu=1000))]
    )
    verdict = keeps_victim(shares, Reclaimer("poor", amounts(cpu=1000), True), "even", QueueOptions())
    assert verdict.allowed
    last = verdict.steps[-1]
    assert (last.rule, last.queue, last.holds, last.resource) == (QueueRule.QUOTA_CANDIDATE, "even", True, None)


def test_explanation_shows_queue_priority_when_it_decides_reclaim() -> None:
    shares = by_name(
        [
            share(queue("poor", priority=200, cpu=(4000, -1))),
            share(queue("under", priority=100, cpu=(4000, -1)), allocated=amounts(cpu=1000)),
        ]
    )
    reclaimer = Reclaimer("poor", amounts(cpu=1000), True)
    assert not keeps_victim(shares, reclaimer, "under", QueueOptions()).allowed
    verdict = keeps_victim(shares, reclaimer, "under", QueueOptions(queue_priority_in_quota_reclaim=True))
    assert verdict.allowed
    assert [step.holds for step in verdict.steps] == [True, True]
    refused = reclaimable(shares, replace(reclaimer, queue="under"), [Victims("poor", (amounts(cpu=1),))], ON).refusal
    assert refused is not None
    assert (refused.rule, refused.queue, refused.holds) == (QueueRule.IN_QUOTA_PRIORITY, "under", False)


def test_over_quota_queue_can_reclaim_from_queue_above_fair_share() -> None:
    shares = by_name([queue_with_allocation("a", 0, quota=4, fair=20), queue_with_allocation("b", 9, quota=4, fair=8)])
    assert keeps_victim(shares, gpu_reclaimer("a", 9), "b", OFF).steps[1] == QueueStep(
        QueueRule.MAINTAIN_FAIR_SHARE, "b", True, ResourceName.GPU, (("held", 9.0), ("bound", 8.0))
    )


def test_explanation_shows_when_victim_is_within_its_fair_share() -> None:
    shares = by_name([queue_with_allocation("a", 0, quota=4, fair=20), queue_with_allocation("b", 3, quota=4, fair=8)])
    assert (
        QueueStep(QueueRule.MAINTAIN_FAIR_SHARE, "b", False)
        in keeps_victim(shares, gpu_reclaimer("a", 9), "b", OFF).steps
    )


def multi_resource_queue(name: str, held: Sequence[float], fair: Sequence[float], parent: str = "") -> QueueShare:
    """Build a queue without quotas, with allocations and fair shares of CPU, memory and GPU."""
    none = queue(name, parent, cpu=(0, -1), memory=(0, -1), gpu=(0, -1))
    return share(none, allocated=ResourceQuantities(*held), fair=ResourceQuantities(*fair))


@pytest.mark.parametrize(
    ("ours", "theirs", "ask", "given", "allowed"),
    [
        pytest.param(((1, 0, 9), (9, 9, 3)), ((9, 0, 6), (3, 9, 3)), (1, 0, 0), (1, 0, 0), True, id="only CPUs"),
        pytest.param(
            ((1, 0, 9), (9, 9, 3)), ((9, 0, 6), (3, 9, 3)), (1, 0, 0), (1, 0, 1), False, id="victim also frees GPUs"
        ),
        pytest.param(
            ((1, 9, 0), (9, 3, 9)), ((9, 6, 0), (3, 3, 9)), (1, 0, 0), (1, 1, 0), False, id="victim also frees memory"
        ),
        pytest.param(
            ((9, 0, 1), (3, 9, 9)), ((6, 0, 9), (3, 9, 3)), (0, 0, 1), (1, 0, 1), False, id="victim also frees CPUs"
        ),
        pytest.param(
            ((9, 1, 0), (3, 9, 9)), ((6, 9, 9), (3, 3, 3)), (0, 1, 0), (0, 1, 1), True, id="CPUs not involved"
        ),
        pytest.param(
            ((0, 9, 0), (9, 3, 9)), ((9, 6, 0), (3, 3, 9)), (1, 0, 0), (1, 0, 0), True, id="memory not involved"
        ),
        pytest.param(
            ((0, 0, 3), (9, 9, 2)), ((0, 0, 2), (9, 9, 1)), (0, 0, 1), (0, 0, 1), False, id="sibling fair share of one"
        ),
        pytest.param(
            ((0, 0, 0), (9, 9, 9)),
            ((9, 0, 9), (0, 9, 3)),
            (1, 0, 1),
            (1, 0, 1),
            True,
            id="zero sibling fair share is skipped",
        ),
        pytest.param(
            ((0, 0, 9), (9, 9, 3)),
            ((9, 0, 9), (0, 9, 3)),
            (1, 0, 1),
            (1, 0, 1),
            False,
            id="other resources are still compared",
        ),
        pytest.param(
            ((0, 0, 4), (9, 9, 3)), ((0, 0, 6), (9, 9, 3)), (0, 0, 1), (0, 0, 1), False, id="equal saturation"
        ),
        pytest.param(
            ((0, 0, 1), (9, 9, 1)), ((0, 0, 9), (9, 9, 2)), (0, 0, 1), (0, 0, 1), True, id="a fair share of one"
        ),
        pytest.param(
            ((0, 0, 0), (9, 9, 0)),
            ((0, 0, 9), (9, 9, 2)),
            (0, 0, 0.5),
            (0, 0, 1),
            False,
            id="zero fair share, half a GPU allocated",
        ),
        pytest.param(
            ((0, 0, 0), (9, 9, 0)),
            ((9, 0, 9), (3, 9, 2)),
            (1, 0, 0),
            (1, 0, 1),
            True,
            id="zero fair share, nothing allocated",
        ),
        pytest.param(
            ((0, 0, 9), (9, 9, -1)), ((0, 0, 9), (9, 9, 2)), (0, 0, 9), (0, 0, 1), True, id="unlimited fair share"
        ),
    ],
)
def test_saturation_check_includes_requested_and_reclaimed_resources(
    ours: tuple[Sequence[float], Sequence[float]],
    theirs: tuple[Sequence[float], Sequence[float]],
    ask: Sequence[float],
    given: Sequence[float],
    *,
    allowed: bool,
) -> None:
    shares = by_name([multi_resource_queue("a", *ours), multi_resource_queue("b", *theirs)])
    wanted, victims = ResourceQuantities(*ask), Victims("b", (ResourceQuantities(*given),))
    verdict = reclaimable(shares, Reclaimer("a", wanted), [victims], OFF)
    assert len(verdict.taken) == 1
    assert verdict.allowed is allowed


def test_saturation_check_includes_resources_of_every_victim() -> None:
    shares = by_name([multi_resource_queue("a", (1, 0, 9), (9, 9, 3)), multi_resource_queue("b", (9, 0, 6), (3, 9, 3))])
    gives = Victims("b", (ResourceQuantities(0, 0, 1), ResourceQuantities(1, 0, 0)))
    verdict = reclaimable(shares, Reclaimer("a", ResourceQuantities(1, 0, 0)), [gives], OFF)
    assert len(verdict.taken) == 2
    assert verdict.refusal is not None
    assert (verdict.refusal.rule, verdict.refusal.resource) == (QueueRule.SATURATION, ResourceName.GPU)


def test_evictions_within_subtree_lower_parent_saturation() -> None:
    shares = by_name(
        [
            multi_resource_queue("p", (0, 0, 10), (9, 9, 8)),
            multi_resource_queue("a", (0, 0, 0), (9, 9, 8), "p"),
            multi_resource_queue("c", (0, 0, 10), (9, 9, 2), "p"),
            multi_resource_queue("q", (0, 0, 9), (9, 9, 8)),
        ]
    )
    assert reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("c", 5), gpu_victims("q", 1)], OFF).allowed
    assert not reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("c", 1), gpu_victims("q", 1)], OFF).allowed


def test_quota_is_checked_on_every_level() -> None:
    """Against its sibling the reclaimer is within quota; against another top-level queue its parent is not."""
    shares = by_name(
        [
            queue_with_allocation("p", 10, quota=4, fair=20),
            queue_with_allocation("a", 0, quota=4, fair=20, parent="p"),
            queue_with_allocation("c", 5, quota=2, fair=8, parent="p"),
            queue_with_allocation("q", 5, quota=2, fair=8),
        ]
    )
    assert reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("c", 1)], OFF).allowed
    refusal = reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("c", 1), gpu_victims("q", 1)], OFF).refusal
    assert refusal is not None
    assert (refusal.rule, refusal.queue) == (QueueRule.UNDER_QUOTA, "p")


def test_empty_victim_group_changes_nothing() -> None:
    shares = by_name(
        [
            multi_resource_queue("a", (0, 0, 2), (9, 9, 3)),
            multi_resource_queue("b", (0, 0, 9), (9, 9, 3)),
            multi_resource_queue("c", (0, 0, 9), (9, 9, 3)),
        ]
    )
    wanted = gpu_reclaimer("a", 1)
    assert reclaimable(shares, wanted, [gpu_victims("b"), gpu_victims("c", 1)], OFF).allowed


def test_saturation_check_applies_at_every_level_with_victims() -> None:
    """The reclaimer's parent also loses a victim, but it must still not become more saturated than the other root queue."""
    shares = by_name(
        [
            multi_resource_queue("top", (0, 0, 8), (9, 9, 4)),
            multi_resource_queue("a", (0, 0, 0), (9, 9, 4), "top"),
            multi_resource_queue("b", (0, 0, 8), (9, 9, 1), "top"),
            multi_resource_queue("c", (0, 0, 9), (9, 9, 8)),
        ]
    )
    assert reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("b", 1)], OFF).allowed
    refused = reclaimable(shares, gpu_reclaimer("a", 1), [gpu_victims("b", 1), gpu_victims("c", 1)], OFF)
    assert refused.refusal is not None
    assert (refused.refusal.rule, refused.refusal.queue) == (QueueRule.SATURATION, "top")
