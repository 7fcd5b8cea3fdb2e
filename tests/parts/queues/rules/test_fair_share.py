from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.rules.derivation import QueueRule
from pinfold.parts.queues.rules.fair_share import FairShares, divide_cluster
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.quantities import requestable
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.values import RESOURCES, Queue, QueueShare, ResourceQuantities
from tests.parts.queues.build import amounts, by_name, share
from tests.parts.queues.rules.shares import gpus, requesting_queue


@pytest.mark.parametrize(
    ("total", "shares", "expected"),
    [
        pytest.param(
            10,
            [requesting_queue("a", 4, 4), requesting_queue("b", 9, 4)],
            {"a": 4, "b": 6},
            id="quota first, then the surplus by request",
        ),
        pytest.param(
            4,
            [requesting_queue("a", 9, 4), requesting_queue("b", 9, 4)],
            {"a": 4, "b": 4},
            id="quotas are never scaled down",
        ),
        pytest.param(
            9,
            [requesting_queue("a", 9, weight=2), requesting_queue("b", 9)],
            {"a": 6, "b": 3},
            id="over-quota by weight",
        ),
        pytest.param(
            9,
            [requesting_queue("a", 1, weight=2), requesting_queue("b", 9)],
            {"a": 1, "b": 8},
            id="a satisfied queue leaves more for others",
        ),
        pytest.param(
            9,
            [requesting_queue("a", 9, limit=2), requesting_queue("b", 9)],
            {"a": 2, "b": 7},
            id="limit caps the fair share",
        ),
        pytest.param(
            9,
            [requesting_queue("a", 9, quota=-1), requesting_queue("b", 9)],
            {"a": 9, "b": 0},
            id="an unlimited quota is the whole amount",
        ),
        pytest.param(
            9,
            [requesting_queue("a", 9, weight=0), requesting_queue("b", 2)],
            {"a": 0, "b": 2},
            id="weight 0 gets nothing over quota",
        ),
        pytest.param(
            5,
            [requesting_queue("a", 9, priority=200), requesting_queue("b", 9)],
            {"a": 5, "b": 0},
            id="higher priority is served first",
        ),
        pytest.param(
            3,
            [requesting_queue("b", 9), requesting_queue("a", 9)],
            {"a": 2, "b": 1},
            id="equal fractions are ordered by name",
        ),
        pytest.param(
            3, [requesting_queue("b", 9), requesting_queue("a", 9, created=5)], {"a": 1, "b": 2}, id="age precedes name"
        ),
        pytest.param(
            1,
            [requesting_queue("a", 0.5), requesting_queue("b", 0.5), requesting_queue("c", 0.5)],
            {"a": 1, "b": 0, "c": 0},
            id="a rounding remainder may exceed the request",
        ),
        pytest.param(
            8,
            [requesting_queue("a", 8, usage=0.9), requesting_queue("b", 8, usage=0.1)],
            {"a": 1, "b": 7},
            id="past usage counts against a queue",
        ),
        pytest.param(
            8,
            [
                requesting_queue("a", 8, weight=3, usage=0.9),
                requesting_queue("b", 5, 1),
                requesting_queue("c", 2, 2, weight=3),
            ],
            {"a": 3, "b": 3, "c": 2},
            id="the weight of a satisfied queue does not count",
        ),
        pytest.param(
            16,
            [requesting_queue("a", 2, weight=3), requesting_queue("b", 8, weight=2)],
            {"a": 2, "b": 8},
            id="fraction is dropped once its queue is satisfied",
        ),
        pytest.param(
            1,
            [requesting_queue("a", 2, weight=0.5), requesting_queue("b", 2, weight=3)],
            {"a": 0, "b": 1},
            id="the larger fraction",
        ),
        pytest.param(
            5,
            [
                requesting_queue("a", 2, weight=2),
                requesting_queue("b", 5, weight=3),
                requesting_queue("c", 1, weight=0.5),
            ],
            {"a": 2, "b": 3, "c": 0},
            id="rounding remainder is assigned one unit at a time",
        ),
        pytest.param(
            4.75,
            [requesting_queue("a", 5), requesting_queue("b", 5), requesting_queue("c", 5)],
            {"a": 2, "b": 1.75, "c": 1},
            id="last rounding remainder is a fraction",
        ),
        pytest.param(
            2.5,
            [requesting_queue("a", 0.5), requesting_queue("b", 9), requesting_queue("c", 9, weight=3)],
            {"a": 0.5, "b": 1, "c": 1},
            id="exactly satisfied queue leaves no surplus",
        ),
        pytest.param(
            8, [requesting_queue("a", 8, usage=5.0)], {"a": 0}, id="with too much usage capacity stays unassigned"
        ),
    ],
)
def test_gpu_fair_shares_match_expected_values(
    total: float, shares: list[QueueShare], expected: dict[str, float]
) -> None:
    assert gpus(total, *shares) == expected


def test_parent_fair_share_is_divided_among_child_queues() -> None:
    tree = (
        requesting_queue("top", 9, 6),
        requesting_queue("other", 9, 4),
        requesting_queue("a", 9, parent="top"),
        requesting_queue("b", 9, 1, parent="top"),
    )
    assert gpus(10, *tree) == {"top": 6, "other": 4, "a": 3, "b": 3}


def test_kai_main_profile_gives_rounding_remainder_to_higher_priority_queues() -> None:
    shares = [requesting_queue("a", 9, priority=200), requesting_queue("b", 9, priority=200), requesting_queue("c", 1)]
    assert gpus(5, *shares) == {"a": 2, "b": 2, "c": 1}
    assert gpus(5, *shares, options=QueueOptions(profile=Profile.MAIN)) == {"a": 3, "b": 2, "c": 0}


def test_k_value_has_no_effect_without_past_usage() -> None:
    shares = [requesting_queue("a", 9, weight=3), requesting_queue("b", 9)]
    assert gpus(8, *shares) == gpus(8, *shares, options=QueueOptions(k_value=100.0)) == {"a": 6, "b": 2}
    assert QueueOptions(k_value=-3.0).k_value == 0.0


def test_fair_share_explanation_lists_three_phases_for_each_ancestor() -> None:
    shares = by_name(
        [
            requesting_queue("top", 9, 6),
            requesting_queue("a", 9, 2, parent="top"),
            requesting_queue("b", 9, parent="top"),
        ]
    )
    tree, _ = build(each.queue for each in shares.values())
    answer: FairShares = divide_cluster(tree, shares, amounts(gpu=7), QueueOptions())
    steps = [step for step in answer.derivation(tree, "a") if step.resource == "gpu"]
    assert [(step.queue, step.rule) for step in steps] == [
        (name, rule)
        for name in ("top", "a")
        for rule in (QueueRule.DESERVED, QueueRule.OVER_QUOTA, QueueRule.LEFT_OVER)
    ]
    given_by_rule = [dict(step.amounts)["given"] for step in steps]
    assert given_by_rule == [6, 1, 0, 2, 2, 1]
    assert sum(given_by_rule[3:]) == answer.shares["a"].gpu
    assert "2 GPUs" in str(steps[3])
    assert [step.holds for step in steps] == [True, True, False, True, True, True]


def test_fair_share_division_accounts_for_fractional_gpus() -> None:
    shares = by_name([requesting_queue("a", 0.5, 4), requesting_queue("b", 1)])
    tree, _ = build(each.queue for each in shares.values())
    answer = divide_cluster(tree, shares, amounts(gpu=7), QueueOptions())
    assert [step.holds for step in answer.derivation(tree, "a") if step.resource == "gpu"] == [True, False, False]
    division = answer.divisions[""][2]
    assert (division.amount, division.deserved, division.left_over, division.unassigned) == (7, (0.5, 0), {}, 5.5)


numbers = st.one_of(st.integers(0, 20).map(float), st.sampled_from([0.5, 0.25, 1.5, 3.75]))
bounds = st.one_of(st.just(-1.0), numbers)


@st.composite
def groups(draw: st.DrawFn) -> list[QueueShare]:
    """Generate a flat group of sibling queues with random GPU amounts."""
    names = draw(st.lists(st.sampled_from("abcdefgh"), min_size=1, max_size=8, unique=True))
    return [
        requesting_queue(
            name,
            draw(numbers),
            draw(bounds),
            draw(bounds),
            draw(st.sampled_from([0.0, 1.0, 2.0, 0.3])),
            priority=draw(st.sampled_from([50, 100])),
            usage=draw(st.sampled_from([0.0, 0.1, 0.9])),
        )
        for name in names
    ]


@given(groups(), st.integers(0, 60), st.sampled_from(Profile))
def test_over_quota_shares_never_exceed_remaining_capacity(
    shares: list[QueueShare], total: int, profile: Profile
) -> None:
    tree, _ = build(each.queue for each in shares)
    answer = divide_cluster(tree, by_name(shares), amounts(gpu=total), QueueOptions(profile=profile))
    division = answer.divisions[""][2]
    over_quota = sum(division.fair_share) - sum(division.deserved)
    assert over_quota <= max(0.0, total - sum(division.deserved)) + 1e-9
    for each in shares:
        most = requestable(each.request.gpu, each.queue.limit.gpu)
        assert answer.shares[each.queue.name].gpu < most + 1  # at most one unit of rounding remainder above


@given(groups(), st.integers(0, 60), st.randoms())
def test_fair_shares_do_not_depend_on_input_order(shares: list[QueueShare], total: int, random: object) -> None:
    shuffled = list(shares)
    random.shuffle(shuffled)  # type: ignore[attr-defined]  # hypothesis types its Random as object
    assert gpus(total, *shares) == gpus(total, *shuffled)


@given(groups(), st.integers(0, 30))
def test_cpu_memory_and_gpu_are_divided_the_same_way(shares: list[QueueShare], total: int) -> None:
    """The same numbers in all three resources give the same fair share in all three."""

    def spread(quantities: ResourceQuantities) -> ResourceQuantities:
        return ResourceQuantities(*[quantities.gpu] * len(RESOURCES))

    def same(of: Queue) -> Queue:
        return replace(
            of, deserved=spread(of.deserved), limit=spread(of.limit), over_quota_weight=spread(of.over_quota_weight)
        )

    thrice = [share(same(each.queue), request=spread(each.request), usage=spread(each.usage)) for each in shares]
    tree, _ = build(each.queue for each in thrice)
    answer = divide_cluster(tree, by_name(thrice), ResourceQuantities(total, total, total), QueueOptions())
    assert all(cpu == memory == gpu for cpu, memory, gpu in answer.shares.values())
