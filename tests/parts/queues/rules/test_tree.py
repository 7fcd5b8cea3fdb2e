import math

import pytest

from pinfold.parts.queues.rules.tree import QueueRefusal, ancestry, build
from pinfold.parts.queues.values import Queue, QueueShare, ResourceQuantities
from tests.parts.queues.build import queue


def test_siblings_are_sorted_by_name_and_parents_come_first() -> None:
    tree, problems = build([queue("b", "top"), queue("a", "top"), queue("top")])
    assert not problems
    assert list(tree.queues) == ["top", "a", "b"]
    assert tree.children == {"": ("top",), "top": ("a", "b")}
    assert [each.name for each in tree.path("b")] == ["b", "top"]
    assert tree.is_leaf("a")
    assert not tree.is_leaf("top")
    assert tree.path("nobody") == ()


@pytest.mark.parametrize(
    ("queues", "refused"),
    [
        pytest.param([queue("a"), queue("a", priority=1)], {"a": QueueRefusal.DUPLICATE}, id="duplicate name"),
        pytest.param([queue("")], {"": QueueRefusal.NAMELESS}, id="no name"),
        pytest.param(
            [queue("a", "gone"), queue("b", "a")],
            {"a": QueueRefusal.MISSING_PARENT, "b": QueueRefusal.REFUSED_PARENT},
            id="orphans",
        ),
        pytest.param(
            [queue("x", "a"), queue("a", "c"), queue("b", "a"), queue("c", "b")],
            {
                "x": QueueRefusal.REFUSED_PARENT,
                "a": QueueRefusal.CYCLE,
                "b": QueueRefusal.CYCLE,
                "c": QueueRefusal.CYCLE,
            },
            id="cycle and its descendants",
        ),
        pytest.param([queue("a", "a")], {"a": QueueRefusal.CYCLE}, id="its own parent"),
        pytest.param(
            [queue("a", cpu=math.nan), queue("b", "a")],
            {"a": QueueRefusal.NUMBER, "b": QueueRefusal.REFUSED_PARENT},
            id="not a number",
        ),
        pytest.param([queue("a", gpu=(1.0, math.inf))], {"a": QueueRefusal.NUMBER}, id="an infinite limit"),
        pytest.param([queue("a", memory=1e300)], {"a": QueueRefusal.NUMBER}, id="absurdly large"),
        pytest.param([queue("a", cpu=(1, 1, -2))], {"a": QueueRefusal.NUMBER}, id="a negative weight"),
    ],
)
def test_invalid_queues_are_dropped_without_affecting_valid_queues(
    queues: list[Queue], refused: dict[str, QueueRefusal]
) -> None:
    tree, problems = build([queue("fine"), *queues])
    assert {problem.queue: problem.refusal for problem in problems} == refused
    survivors = {each.name for each in queues} - {
        name for name, why in refused.items() if why is not QueueRefusal.DUPLICATE
    }
    assert set(tree.queues) == {"fine"} | survivors
    assert all(problem.message and problem.hint and problem.queue in str(problem) for problem in problems)


def test_first_of_duplicate_queues_wins() -> None:
    tree, _ = build([queue("a", priority=7), queue("a", priority=8)])
    assert tree.queues["a"].priority == 7


def test_negative_quota_other_than_minus_one_is_not_unlimited() -> None:
    tree, problems = build([Queue("a", deserved=ResourceQuantities(-5.0, -1.0, 0.0))])
    assert not problems
    assert tree.queues["a"].deserved.cpu == -5.0


@pytest.mark.long
def test_very_deep_tree_does_not_hit_recursion_limit() -> None:
    tree, problems = build(queue(f"q{depth}", f"q{depth - 1}" if depth else "") for depth in reversed(range(20_000)))
    assert not problems
    assert list(tree.queues)[-1] == "q19999"
    assert len(tree.path("q19999")) == 20_000


def test_ancestor_lookup_stops_at_unknown_parent_or_cycle() -> None:
    shares = {name: QueueShare(queue(name, parent)) for name, parent in (("a", "b"), ("b", "a"), ("c", "gone"))}
    assert [each.queue.name for each in ancestry(shares, "a")] == ["a", "b"]
    assert [each.queue.name for each in ancestry(shares, "c")] == ["c"]
