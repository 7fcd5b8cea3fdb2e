"""Tests that pinfold reproduces the kubelet's and KAI-Scheduler's decisions in fixtures/decisions."""

import pytest

from pinfold.model.queue import PROFILE_NAMES
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from tests.harness.shared import CONFORMANCE, SELECTED, records
from tests.tools.replay.recorded import differences, lines
from tests.tools.replay.selection import select, sources

# `known` counts the deliberate differences of docs/reference/differences.md.
KUBELET = {
    "admission": Tally(ok=93, known=13),
    "admission_irregular": Tally(ok=26),
    "admission_podlevel": Tally(ok=53, known=1),
    "admission_podlevel_irregular": Tally(ok=19),
    "checkpoint": Tally(ok=96),
    "effective_requests": Tally(ok=157),
    "pod_qos": Tally(ok=78),
    "startup": Tally(ok=58, known=8),
    "take_cpus": Tally(ok=615),
    "take_cpus_irregular": Tally(ok=73),
    "topology_hints": Tally(ok=409, known=5),
}
QUEUES = {"capacity_policy": 61, "fair_share": 163, "queue_order": 150, "reclaimable": 158, "resize_admission": 128}


@pytest.mark.parametrize("name", KUBELET)
def test_decisions_match_the_kubelet(name: str) -> None:
    tally, found = differences(SELECTED / "kubelet" / f"{name}.jsonl.gz")
    assert found == []
    assert tally == KUBELET[name]


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("profile", PROFILE_NAMES)
@pytest.mark.parametrize("name", QUEUES)
def test_decisions_match_kai_scheduler(name: str, profile: str) -> None:
    context, tally = Context(profile=profile), Tally()
    for record in records(SELECTED / "queues" / f"{name}.jsonl.gz"):
        assert check(record, answer(record, context), tally, profile) is None, record["id"]
    assert tally == Tally(ok=QUEUES[name])


def test_deterministic_fields_of_reclaim_results_match_upstream() -> None:
    recorded = list(records(SELECTED / "queues" / "reclaimable_order_dependent.jsonl.gz"))
    assert recorded
    for record in recorded:
        ours, theirs = answer(record, Context())["output"], record["upstream"]
        assert ours["canReclaimResources"] == theirs["canReclaimResources"], record["id"]
        for flag in ("off", "on"):
            assert ours[flag]["filterVictim"] == theirs[flag]["filterVictim"], record["id"]


def test_recorded_decisions_stay_below_one_megabyte() -> None:
    files = [path for name in ("decisions", "kubelet", "kai") for path in (SELECTED.parent / name).rglob("*.json*")]
    assert 0 < sum(path.stat().st_size for path in files) < 1_000_000


@pytest.mark.shared
def test_record_subset_is_reproducible_from_full_test_vectors() -> None:
    assert len(sources()) == len(list(SELECTED.glob("*/*.jsonl.gz")))
    for source in sources():
        assert lines(SELECTED / source.relative_to(CONFORMANCE)) == select(source), source.name
