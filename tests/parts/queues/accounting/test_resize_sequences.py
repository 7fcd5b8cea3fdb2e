"""With the ledger, no sequence of admitted resizes lets a node exceed a limit or a non-preemptible quota.

In `ResizedCluster`, `pair` (3 + 1) and `single` (2) share a quota of 10, for CPUs and for GiB.
"""

from dataclasses import replace

import pytest

from pinfold.parts.queues.accounting.ledger import STORE_SECONDS, Ledger, LedgerOptions
from pinfold.parts.queues.accounting.resize_check import decide
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from pinfold.pods.formats.pods import decode_pod
from tests.parts.queues.accounting.resized_cluster import ResizedCluster, run_history

VERSIONS = ("1.36", "1.37")


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 21))])
def test_node_never_exceeds_a_bound_and_decreases_are_admitted(seed: int, version: str) -> None:
    cluster = ResizedCluster(version)
    counts = run_history(cluster, seed, steps=300)
    assert not cluster.find_exceeded(), counts
    assert not counts["rejected decreases"], counts
    assert counts["needless"] <= 0.29 * counts["admitted"], counts  # twice the share in the worst of these histories
    assert counts["rejected"], counts  # the history has reached a bound
    for name in cluster.pods:
        cluster.sync(name)
    assert not cluster.accountant.ledger.reservations


@pytest.mark.parametrize("version", VERSIONS)
def test_init_container_is_charged_its_actual_size_until_its_decrease_is_applied(version: str) -> None:
    """Queue a has a limit of 15, of which the other pods have 6."""
    cluster = ResizedCluster(version)
    assert cluster.resize("proxied", init=(2, 8)).allowed
    cluster.sync("proxied")
    cluster.actuate("proxied")
    assert cluster.resize("proxied", init=(2, 2)).allowed
    cluster.sync("proxied")
    assert not cluster.resize("single", main=(2, 3)).allowed
    assert cluster.resize("proxied", init=(2, 8)).reason is ResizeReason.NO_GROWTH


def test_infeasible_resize_of_an_init_container_is_not_charged() -> None:
    cluster = ResizedCluster("1.37")
    assert cluster.resize("proxied", init=(8, 2)).allowed
    cluster.sync("proxied", "Infeasible")
    assert cluster.resize("single", main=(3, 2)).allowed


def move_in_a_full_queue(cluster: ResizedCluster, free: int = 0) -> None:
    assert cluster.resize("single", main=(2, 6 - free)).allowed
    assert cluster.resize("pair", main=(3, 1), cache=(1, 3)).allowed
    cluster.sync("single")
    cluster.sync("pair")


def with_infeasible_resize(*, ledger: bool = True) -> ResizedCluster:
    """Return a cluster in which `single` has 2 CPUs, and has asked in vain for 6 CPUs and 6 GiB."""
    cluster = ResizedCluster("1.37", ledger=ledger)
    assert cluster.resize("single", main=(6, 6)).allowed
    cluster.sync("single", "Infeasible")
    return cluster


def has_room_for_pair(cluster: ResizedCluster) -> bool:
    """Return whether `pair` can take the last 4 CPUs of the quota."""
    cluster.watch()
    return cluster.resize("pair", main=(7, 3)).allowed


@pytest.mark.parametrize(("ledger", "allowed"), [(True, False), (False, True)], ids=["ledger", "as KAI"])
def test_growth_back_during_a_move_is_checked(ledger: bool, allowed: bool) -> None:
    cluster = ResizedCluster("1.36", ledger=ledger)
    move_in_a_full_queue(cluster)
    assert cluster.resize("pair", main=(3, 3)).allowed is allowed


@pytest.mark.parametrize("version", VERSIONS)
def test_growth_back_during_a_move_is_admitted_if_the_new_total_fits(version: str) -> None:
    cluster = ResizedCluster(version)
    move_in_a_full_queue(cluster, free=2)
    answer = cluster.resize("pair", main=(3, 3))
    assert (answer.allowed, answer.charge.memory_bytes) == (True, 2 << 30)


@pytest.mark.parametrize(("ledger", "allowed"), [(True, False), (False, True)], ids=["ledger", "as KAI"])
def test_unchanged_request_of_an_infeasible_resize_is_checked(ledger: bool, allowed: bool) -> None:
    cluster = with_infeasible_resize(ledger=ledger)
    assert has_room_for_pair(cluster)
    assert cluster.resize("single", main=(6, 2)).allowed is allowed


def test_rejection_names_the_resource_that_does_not_fit_although_another_was_edited() -> None:
    cluster = with_infeasible_resize()
    assert has_room_for_pair(cluster)
    message = cluster.resize("single", main=(6, 3)).message
    assert "queue a, cpu: " in message
    assert message.endswith(
        "the pod's last resize was infeasible, so growth is measured from its allocated size; lower this request"
    )
    assert cluster.resize("single", main=(2, 2)).reason is ResizeReason.NO_GROWTH


def test_request_that_changes_nothing_is_admitted_after_an_infeasible_resize() -> None:
    cluster = with_infeasible_resize()
    assert has_room_for_pair(cluster)
    pod = decode_pod(cluster.pods["single"].encode())
    assert decide(cluster.accountant, pod, pod, cluster.now)[0].reason is ResizeReason.NO_GROWTH


def test_late_infeasible_condition_frees_nothing_of_a_newer_spec() -> None:
    cluster = ResizedCluster("1.37")
    cluster.resize("single", main=(6, 6))
    cluster.read_spec("single")
    cluster.answer("single", "Infeasible")
    cluster.resize("single", main=(6, 2))
    cluster.watch()
    cluster.publish("single")
    assert not has_room_for_pair(cluster)
    cluster.sync("single", "Infeasible")
    assert has_room_for_pair(cluster)


@pytest.mark.parametrize("sees_growth", [False, True])
def test_reverted_growth_counts_until_the_node_has_seen_the_revert(sees_growth: bool) -> None:
    cluster = ResizedCluster("1.37")
    cluster.resize("single", main=(6, 2))
    if sees_growth:
        cluster.sync("single", "Deferred")
    cluster.resize("single", main=(2, 2))
    assert not has_room_for_pair(cluster)
    cluster.sync("single")
    assert has_room_for_pair(cluster)


def test_admitted_request_can_be_lowered_under_an_outdated_condition_in_a_queue_over_its_quota() -> None:
    cluster = with_infeasible_resize()
    assert cluster.resize("single", main=(6, 2)).allowed
    cluster.put(replace(cluster.pods["pair"], spec={"main": (9, 3), "cache": (1, 1)}))
    cluster.watch()
    assert cluster.resize("single", main=(5, 2)).allowed
    assert not cluster.resize("single", main=(6, 2)).allowed


@pytest.mark.parametrize("event", ["timeout", "lost ledger", "resize that is not stored"])
def test_resize_after_an_infeasible_one_stays_reserved_while_the_node_is_away(event: str) -> None:
    cluster = with_infeasible_resize()
    assert cluster.resize("single", main=(5, 2)).allowed
    cluster.watch()
    if event == "timeout":
        cluster.now += LedgerOptions().ttl_seconds
    elif event == "lost ledger":
        cluster.accountant.ledger = Ledger()
        cluster.accountant.rebuild_ledger(cluster.now)
    else:
        stored = cluster.pods["single"]
        assert cluster.resize("single", main=(6, 2)).allowed
        cluster.put(stored)
        cluster.now += STORE_SECONDS
    assert not has_room_for_pair(cluster)


def find_lasting_cpus(cluster: ResizedCluster) -> int:
    """Return the CPUs that are still reserved after the timeout, while `single` gets events and its node is away."""
    for _ in range(5):
        cluster.events.append(cluster.pods["single"])
        cluster.watch()
        cluster.now += LedgerOptions().ttl_seconds / 4
    return sum(each.held.cpu_millis for each in cluster.accountant.ledger.reservations.values()) // 1000


def test_other_changes_of_a_pod_do_not_extend_its_reverted_growth() -> None:
    cluster = ResizedCluster("1.37")
    for cpus in (6, 2):
        assert cluster.resize("single", main=(cpus, 2)).allowed
        cluster.watch()
    assert not has_room_for_pair(cluster)
    assert find_lasting_cpus(cluster) == 0


@pytest.mark.parametrize(("cpus", "lasting"), [(5, 3), (3, 1), (2, 0)])
def test_only_the_stored_spec_stays_reserved_while_the_node_is_away(cpus: int, lasting: int) -> None:
    cluster = with_infeasible_resize()
    assert cluster.resize("single", main=(6, 2)).allowed
    assert cluster.resize("single", main=(cpus, 2)).allowed
    assert find_lasting_cpus(cluster) == lasting


@pytest.mark.parametrize("event", ["resize", "lost ledger"])
def test_nothing_stays_reserved_for_a_deleted_pod_on_a_dead_node(event: str) -> None:
    cluster = with_infeasible_resize()
    if event == "resize":
        assert cluster.resize("single", main=(5, 2)).allowed
    pod = cluster.pods["single"]
    cluster.put(replace(pod, generation=pod.generation + 1, is_deleted=True))
    cluster.watch()
    if event == "lost ledger":
        cluster.accountant.rebuild_ledger(cluster.now)
        assert not cluster.accountant.ledger.reservations
    assert find_lasting_cpus(cluster) == 0


def test_inherited_condition_without_a_generation_does_not_end_a_reservation() -> None:
    cluster = with_infeasible_resize()
    pod = cluster.pods["single"]
    cluster.put(replace(pod, status=replace(pod.status, generation=0, about=0)))
    assert cluster.resize("single", main=(6, 2)).allowed
    assert not has_room_for_pair(cluster)


def test_infeasible_spec_is_not_reserved_after_an_edit_of_another_field() -> None:
    cluster = with_infeasible_resize()
    cluster.put(replace(cluster.pods["single"], generation=3))
    assert has_room_for_pair(cluster)
    assert not cluster.resize("single", main=(6, 2)).allowed
