"""Tests of the rules against a reference implementation, on random trees with three resources and edge-case amounts."""

from dataclasses import replace
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.reclaim import Reclaimer, Victims, is_protected, reclaimable
from pinfold.parts.queues.rules.tree import ancestry, build
from pinfold.parts.queues.values import RESOURCES, Queue, QueueShare, ResourceQuantities
from tests.parts.queues.rules.reference import reference_fair_shares, reference_reclaimable

AMOUNTS = (-1.0, 0.0, 0.1, 0.3, 1.0, 2.0, 2.5, 7.0, 1e9)


def random_quantities(random: Random, choices: tuple[float, ...]) -> ResourceQuantities:
    return ResourceQuantities(*(random.choice(choices) for _ in range(3)))


def random_queue_tree(random: Random) -> dict[str, QueueShare]:
    """Generate random queues up to four levels deep."""
    names, shares = [""], dict[str, QueueShare]()
    for number in range(random.randint(1, 12)):
        name = f"q{number}"
        queue = Queue(
            name,
            random.choice(names[-6:]),
            random.choice((50, 100, 100)),
            random.choice((0, 1)),
            random_quantities(random, AMOUNTS),
            random_quantities(random, (-1.0, *AMOUNTS)),
            random_quantities(random, (0.0, 0.3, 1.0, 2.0)),
        )
        held = random_quantities(random, AMOUNTS[1:])
        shares[name] = QueueShare(
            queue,
            held,
            random_quantities(random, AMOUNTS[1:]),
            random_quantities(random, AMOUNTS[1:]),
            random_quantities(random, (0.0, 0.1, 0.7)),
            random_quantities(random, AMOUNTS),
        )
        names.append(name)
    return shares


forests = st.builds(random_queue_tree, st.randoms(use_true_random=False))
options = st.builds(
    QueueOptions,
    k_value=st.sampled_from([0.0, 1.0, 3.0]),
    saturation_multiplier=st.sampled_from([1.0, 2.0]),
    queue_priority_in_quota_reclaim=st.booleans(),
    profile=st.sampled_from(Profile),
)


@given(forests, options, st.sampled_from([0.0, 0.3, 5.0, 10.0, 33.3, 1e6]))
def test_fair_shares_match_reference_implementation(
    shares: dict[str, QueueShare], chosen: QueueOptions, total: float
) -> None:
    cluster = ResourceQuantities(total, total, total)
    tree, problems = build(share.queue for share in shares.values())
    assert not problems
    assert divide_cluster(tree, shares, cluster, chosen).shares == reference_fair_shares(shares, cluster, chosen)


TOTALS = st.sampled_from([0.0, 5.0, 10.0, 33.3])


@given(forests, options, TOTALS, TOTALS, st.randoms(use_true_random=False))
def test_incremental_fair_share_division_equals_full_division(
    shares: dict[str, QueueShare], chosen: QueueOptions, total: float, later: float, random: Random
) -> None:
    def cluster(amount: float) -> ResourceQuantities:
        return ResourceQuantities(amount, amount, amount)

    tree, _ = build(share.queue for share in shares.values())
    before = divide_cluster(tree, shares, cluster(total), chosen)
    changed = random.sample(list(shares), random.randint(0, min(3, len(shares))))
    new = dict(shares)
    for name in changed:
        queue = replace(
            shares[name].queue, deserved=random_quantities(random, AMOUNTS), priority=random.choice((50, 100))
        )
        new[name] = replace(shares[name], queue=queue, request=random_quantities(random, AMOUNTS[1:]))
    tree, _ = build(share.queue for share in new.values())
    again = divide_cluster(tree, new, cluster(later), chosen, before=before, changed=changed)
    assert again == divide_cluster(tree, new, cluster(later), chosen)


@given(forests, options, st.randoms(use_true_random=False))
def test_reclaim_matches_reference_implementation(
    shares: dict[str, QueueShare], chosen: QueueOptions, random: Random
) -> None:
    names = list(shares)
    reclaimer = Reclaimer(random.choice(names), random_quantities(random, (0.0, 0.1, 1.0, 2.0)), random.random() < 0.5)
    victims = [
        Victims(name, tuple(random_quantities(random, (0.0, 0.1, 0.2, 1.0)) for _ in range(random.randint(1, 3))))
        for name in random.sample(names, random.randint(0, min(4, len(names))))
    ]
    assert reclaimable(shares, reclaimer, victims, chosen).allowed is reference_reclaimable(
        shares, reclaimer, victims, chosen
    )


def test_reclaim_is_rejected_if_a_protected_victim_has_no_closer_victim_with_the_resource():
    random, checked = Random(1), 0
    for _ in range(1000):
        shares, chosen = random_queue_tree(random), QueueOptions(queue_priority_in_quota_reclaim=random.random() < 0.5)
        reclaimer = Reclaimer(random.choice(list(shares)), random_quantities(random, AMOUNTS[1:5]))
        path = ancestry(shares, reclaimer.queue)
        closeness = {name: sum(each in path for each in ancestry(shares, name)) for name in shares}
        queues = random.sample(list(shares), min(3, len(shares)))
        victims = [Victims(name, (random_quantities(random, (0.0, 0.0, 0.7, 1.3)),)) for name in queues]
        for position, resource in enumerate(RESOURCES):
            holders = [each for each in victims if each.resources[0][position]]
            closest = max(holders, key=lambda each: closeness[each.queue], default=None)
            if closest is not None and is_protected(shares, reclaimer, closest, resource, chosen):
                checked += 1
                assert not reclaimable(shares, reclaimer, victims, chosen).allowed
    assert checked > 300
