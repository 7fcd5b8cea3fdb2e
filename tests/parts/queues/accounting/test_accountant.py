"""Tests of the accountant's state and resize decisions across restarts, stale nodes and conflicting sources."""

from dataclasses import replace
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.occupancy import GPUMemory
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.queue import PriorityClass
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.known_objects import pod_changes
from pinfold.parts.queues.accounting.node_report import decode_report, encode_report
from pinfold.parts.queues.accounting.resize_check import Unready
from pinfold.parts.queues.accounting.sources import Taken
from pinfold.parts.queues.accounting.view import captured_jobs, jobs_of_capture
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.charge import NANO, QueueAmounts
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from pinfold.parts.queues.values import PodGroup, QueueStatus
from tests.parts.queues.accounting.accountants import (
    NODES,
    QUEUES,
    accountant,
    delta,
    full,
    objects,
    report_all_nodes,
    reported,
    resize,
    view,
)
from tests.parts.queues.build import queue
from tests.parts.queues.pods import pod


def allocated_millicores(found: Accountant, name: str = "dept") -> float:
    return view(found).shares[name].allocated.cpu


def test_reports_are_charged_to_the_queue_of_the_pod_group() -> None:
    found = report_all_nodes(accountant())
    found.take_report(delta("n0", 1, 2, u9=reported(1, "p9", group="", label="other")), 1)
    assert (allocated_millicores(found, "leaf"), allocated_millicores(found, "other"), allocated_millicores(found)) == (
        6000,
        1000,
        7000,
    )
    assert view(found).shares["leaf"].allocated_non_preemptible.cpu == 6000


def test_pod_of_another_scheduler_is_not_charged_despite_queue_label() -> None:
    found = accountant()
    theirs = replace(pod({"cpu": "8"}, scheduler="default-scheduler", group=""), uid="x", node_name="n0")
    for first in (True, False):
        if first:
            found.take_report(full("n0", 1, x=reported(8, "web", group="", label="leaf")), 0)
            assert allocated_millicores(found, "leaf") == 8000
        found.take_objects(objects(), 1, {"x": theirs})
        assert allocated_millicores(found, "leaf") == 0
        found.take_report(full("n0", 2, x=reported(8, "web", group="", label="leaf")), 2)
        assert allocated_millicores(found, "leaf") == 0
    assert view(found).total.cpu == 3 * 64_000 - 8000, "its resources are also excluded from the queues' total"


def test_charges_move_when_pod_group_changes_queue() -> None:
    found = report_all_nodes(accountant())
    moved = replace(objects(), pod_groups=(PodGroup("prod", "pg", "other"),))
    found.take_objects(moved, 1)
    assert (allocated_millicores(found, "leaf"), allocated_millicores(found, "other"), allocated_millicores(found)) == (
        0,
        6000,
        6000,
    )
    assert view(found).shares["other"].allocated_non_preemptible.cpu == 0


def test_priority_class_change_updates_preemptibility() -> None:
    by_class = (PodGroup("prod", "pg", "leaf", priority_class="train"),)
    found = report_all_nodes(accountant(taken=replace(objects(), pod_groups=by_class)))
    assert view(found).shares["leaf"].allocated_non_preemptible.cpu == 0
    found.take_objects(replace(objects(), pod_groups=by_class, priority_classes=(PriorityClass("train", 125),)), 1)
    assert view(found).shares["leaf"].allocated_non_preemptible.cpu == 6000


def test_growth_cannot_be_checked_until_every_node_has_reported() -> None:
    found = accountant()
    assert resize(found, "u0", 2, 4) == (ResizeReason.FITS, Unready.NODES_MISSING)
    assert resize(found, "u0", 4, 2) == (ResizeReason.NO_GROWTH, None)
    report_all_nodes(found)
    assert resize(found, "u0", 2, 4) == (ResizeReason.FITS, None)


def test_initial_pod_list_ends_wait_for_node_reports() -> None:
    taken = objects(queue("dept"))
    found = accountant(taken=taken)
    assert found.missing_nodes() == {"n0", "n1", "n2"}
    found.take_objects(taken, 2, pods={})  # the same nodes, plus an empty initial pod list
    assert not found.missing_nodes()
    assert found.is_complete(2)


def test_resize_is_still_rejected_when_some_nodes_have_not_reported() -> None:
    found = accountant()
    found.take_report(full("n0", 1, u0=reported(9)), 0)
    assert resize(found, "u0", 9, 11) == (ResizeReason.REJECTED, None)


def test_queue_status_field_is_used_when_no_node_has_reported() -> None:
    status = QueueStatus({"cpu": Quantity.parse("9")}, {"cpu": Quantity.parse("9")})
    found = accountant(taken=objects(*(replace(each, status=status) for each in QUEUES)))
    assert resize(found, "u0", 2, 3) == (ResizeReason.FITS, None)
    assert resize(found, "u0", 2, 4) == (ResizeReason.REJECTED, None)


def test_upsize_check_is_unavailable_before_initial_sync() -> None:
    found = Accountant(AccountantOptions(), started=0)
    assert resize(found, "u0", 2, 4) == (ResizeReason.POD_GROUP_NOT_FOUND, Unready.NO_OBJECTS)
    assert resize(found, "u0", 4, 2) == (ResizeReason.POD_GROUP_NOT_FOUND, None)


def test_startup_waits_for_reports_when_node_list_is_empty() -> None:
    found = accountant(taken=objects(nodes=()))
    found.take_report(full("n0", 1, u0=reported(2)), 0)
    assert resize(found, "u0", 2, 4, now=10)[1] is Unready.NODES_MISSING
    assert resize(found, "u0", 2, 4, now=31)[1] is None


def test_stale_node_stays_charged() -> None:
    found = report_all_nodes(accountant())
    found.take_report(delta("n1", 1, 2), 100)
    found.tick(150)
    stale = view(found)
    assert stale.capture.stale_since == {"n0": 0, "n2": 0}
    assert stale.stale["leaf"].allocated.cpu == 4 * NANO
    assert allocated_millicores(found) == 6000
    assert found.take_report(full("n0", 1, u0=reported(2, "p0")), 151) is Taken.OLD
    assert "n0" not in view(found).capture.stale_since


def test_node_charges_are_removed_on_admin_request_or_node_deletion() -> None:
    found = report_all_nodes(accountant())
    assert found.release("n0", 1)
    assert not found.release("n9", 1)
    assert allocated_millicores(found) == 4000
    found.take_objects(objects(nodes=NODES[:2]), 2)
    assert allocated_millicores(found) == 2000


def test_missed_report_triggers_full_resync_without_double_counting() -> None:
    found = report_all_nodes(accountant())
    assert found.take_report(delta("n0", 5, 6, u0=reported(9)), 1) is Taken.GAP
    assert found.take_report(full("n0", 6, u0=reported(3)), 1) is Taken.APPLIED
    assert found.take_report(delta("n0", 5, 6, u0=reported(9)), 1) is Taken.OLD
    assert allocated_millicores(found) == 7000


def test_restart_restores_saved_reports_as_stale() -> None:
    first = report_all_nodes(accountant())
    first.take_report(delta("n0", 1, 4, u0=reported(5, "p0")), 1)
    again = accountant()
    for node in ("n0", "n1"):
        kept = first.report_of(node)
        assert kept is not None
        again.resume(decode_report(encode_report(kept)), 0)
    assert allocated_millicores(again) == 7000
    assert again.missing_nodes() == {"n2"}
    assert view(again).capture.stale_since == {"n0": 0, "n1": 0}
    assert again.take_report(delta("n0", 4, 5, u0=reported(1)), 2) is Taken.APPLIED
    assert allocated_millicores(again) == 3000


def test_reservation_is_released_when_report_shows_growth() -> None:
    found = report_all_nodes(accountant(ledger=True))
    assert resize(found, "u0", 2, 6)[0] is ResizeReason.FITS
    assert resize(found, "u1", 2, 3)[0] is ResizeReason.REJECTED
    assert view(found).reserved["dept"].cpu_millis == 4000
    found.take_report(delta("n0", 1, 2, u0=reported(4, "p0")), 1)
    assert view(found).reserved["dept"].cpu_millis == 2000
    found.take_report(full("n0", 3, u0=reported(6, "p0")), 1)
    assert not found.ledger.reservations
    assert resize(found, "u1", 2, 3)[0] is ResizeReason.REJECTED


def test_reservation_is_released_on_expiry_or_pod_or_node_removal() -> None:
    found = report_all_nodes(accountant(ledger=True))
    for end in (
        lambda: found.take_report(delta("n0", 1, 2, "u0"), 1),
        lambda: found.release("n0", 1),
        lambda: found.tick(10_000),
    ):
        assert resize(found, "u0", 2, 4)[0] is ResizeReason.FITS
        assert found.ledger.reservations
        end()
        assert not found.ledger.reservations
        found.take_report(full("n0", 3, u0=reported(2, "p0")), 1)


def test_larger_pod_size_is_charged_when_report_and_api_server_keep_disagreeing() -> None:
    seen = replace(pod({"cpu": "5"}), uid="u0", name="p0", node_name="n0")
    found = report_all_nodes(accountant(taken=objects(pods=(seen,))))
    assert allocated_millicores(found, "leaf") == 6000
    found.tick(100)
    assert allocated_millicores(found, "leaf") == 9000


def test_pods_on_agentless_nodes_are_charged_from_api_server_data() -> None:
    seen = replace(pod({"cpu": "5"}), uid="u0", name="p0", node_name="n0")
    found = accountant(taken=objects(pods=(seen,)))
    assert allocated_millicores(found) == 5000
    assert found.is_complete(1)
    found.take_objects(objects(pods=()), 2)
    assert allocated_millicores(found) == 0


def test_jobs_are_derived_from_node_reports_without_pod_objects() -> None:
    found = report_all_nodes(accountant())
    jobs = jobs_of_capture(captured_jobs(found))
    assert [(job.name, job.queue, len(job.running)) for job in jobs] == [("prod/pg", "leaf", 3)]


def test_replicas_agree_regardless_of_report_order() -> None:
    history = [
        *(full(f"n{number}", 1, **{f"u{number}": reported(number + 0.1, f"p{number}")}) for number in range(3)),
        *(delta(f"n{number}", 1, 2, **{f"v{number}": reported(0.3, f"q{number}")}) for number in range(3)),
    ]
    views = []
    for seed in range(5):
        found = accountant()
        mixed = sorted(history, key=lambda each: (each.stamp[1], Random(seed).random()))
        Random(seed).shuffle(mixed)
        waiting = mixed
        while waiting:  # an agent resends reports that were not accepted
            waiting = [each for each in waiting if found.take_report(each, 1) is Taken.GAP]
        views.append((view(found).shares, view(found).fair.shares))
    assert all(each == views[0] for each in views)


def test_recreated_node_starts_without_charges() -> None:
    found = report_all_nodes(accountant())
    assert found.take_objects(objects(nodes=NODES[1:]), 1) == {"n0"}
    found.take_objects(objects(), 2)
    assert allocated_millicores(found) == 4000
    assert found.missing_nodes() == {"n0"}
    assert found.take_report(full("n0", 1, u7=reported(1, "p7")), 3) is Taken.APPLIED
    assert allocated_millicores(found) == 5000


def test_report_from_deleted_node_is_dropped_after_stale_timeout() -> None:
    found = report_all_nodes(accountant())
    found.take_objects(objects(nodes=NODES[1:]), 1)
    found.take_report(full("n0", 2, u0=reported(2, "p0")), 2)
    for number in (1, 2):
        found.mark_alive(f"n{number}", 150)
    assert (list(found.tick(100)), allocated_millicores(found)) == ([], 6000)
    assert (list(found.tick(200)), allocated_millicores(found)) == (["n0"], 4000)


def test_node_deleted_during_accountant_downtime_loses_its_charges() -> None:
    kept = report_all_nodes(accountant()).report_of("n2")
    assert kept is not None
    again = Accountant(AccountantOptions(), started=0)
    again.resume(kept, 0)
    again.take_objects(objects(nodes=NODES[:2]), 0)
    assert allocated_millicores(again) == 2000
    assert list(again.tick(5)) == ["n2"]
    assert allocated_millicores(again) == 0


def test_node_deletion_does_not_release_charges_of_existing_pods() -> None:
    seen = replace(pod({"cpu": "5"}), uid="u0", name="p0", node_name="n0")
    found = report_all_nodes(accountant())
    found.take_objects(found.known.objects, 1, {"u0": seen})
    found.take_objects(objects(nodes=NODES[1:]), 2)
    assert allocated_millicores(found) == 5000
    found.take_objects(objects(nodes=NODES[1:]), 3, {"u0": None})
    assert allocated_millicores(found) == 0
    assert "n0" not in found.accounting.nodes(), "no state of the node remains"


def test_bound_pod_is_charged_on_its_node_and_no_longer_pending() -> None:
    waiting = replace(pod({"cpu": "5"}), uid="u0", name="p0")
    found = accountant()
    found.take_objects(found.known.objects, 1, {"u0": waiting})
    found.take_objects(found.known.objects, 2, {"u0": replace(waiting, node_name="n1")})
    assert {uid: node for uid, (node, _) in found.accounting.counted().items()} == {"u0": "n1"}
    assert allocated_millicores(found) == 5000
    assert found.groups == {"u0": "prod/pg"}
    found.take_objects(found.known.objects, 3, {"u0": None})
    assert (allocated_millicores(found), found.groups) == (0, {})


def test_recreated_queue_regains_its_charges() -> None:
    found = report_all_nodes(accountant())
    found.take_objects(objects(*(each for each in QUEUES if each.name != "leaf")), 1)
    assert allocated_millicores(found) == 0
    assert view(found).unknown["leaf"].allocated.cpu == 6 * NANO
    assert resize(found, "u0", 2, 200)[0] is ResizeReason.FITS, "as upstream: a missing queue has no limit or quota"
    found.take_objects(objects(), 2)
    assert allocated_millicores(found) == 6000


def test_gpu_memory_request_is_converted_using_node_gpu_memory_size() -> None:
    sharing = reported(1, "p0")._replace(gpu_memory=GPUMemory(2, 5000))
    found = accountant()
    found.take_report(full("n0", 1, u0=sharing), 0)
    assert view(found).shares["dept"].allocated.gpu == 0
    for memory, gpus in ((40_000, 0.26), (80_000, 0.14), (None, 0)):
        found.take_objects(objects(nodes=(replace(NODES[0], gpu_memory_mib=memory), *NODES[1:])), 1)
        assert view(found).shares["dept"].allocated.gpu == gpus


def test_huge_amounts_are_charged_and_shown() -> None:
    found = report_all_nodes(accountant())
    huge = QueueAmounts(10**60, 10**60, 10**30)
    found.take_report(full("n0", 2, u0=reported(1)._replace(allocated=huge, requested=huge)), 1)
    assert allocated_millicores(found) > 1e50
    assert resize(found, "u1", 2, 3)[0] is ResizeReason.REJECTED
    found.take_report(full("n0", 3), 2)
    assert allocated_millicores(found) == 4000


pod_sizes = st.dictionaries(st.sampled_from("uvwxyz"), st.tuples(st.integers(1, 5), st.sampled_from(["", "n0", "n1"])))


@given(st.lists(pod_sizes, min_size=1, max_size=6), st.lists(st.sampled_from(["pg", "other", "none"]), max_size=6))
def test_watched_pods_are_charged_like_listed_pods(
    listings: list[dict[str, tuple[int, str]]], groups: list[str]
) -> None:
    def pods(sizes: dict[str, tuple[int, str]]) -> tuple[Pod, ...]:
        return tuple(
            replace(pod({"cpu": str(cores)}), uid=uid, name=uid, node_name=node) for uid, (cores, node) in sizes.items()
        )

    def with_group(name: str) -> QueueObjects:
        return replace(
            objects(), pod_groups=(PodGroup("prod", "pg", {"pg": "leaf", "other": "other"}.get(name, "gone")),)
        )

    followed, before = accountant(), tuple[Pod, ...]()
    for number, sizes in enumerate(listings):
        now = with_group(groups[number] if number < len(groups) else "pg")
        followed.take_objects(now, 1, pod_changes(before, pods(sizes)))
        before = pods(sizes)
    listed = accountant()
    listed.take_objects(replace(now, pods=before), 1)
    assert followed.accounting.counted() == listed.accounting.counted()
    assert followed.groups == listed.groups
    assert view(followed).shares == view(listed).shares
    assert view(followed).unknown == view(listed).unknown


def test_reservation_moves_when_pod_group_changes_queue() -> None:
    """Otherwise the quota reserved for a moved pod could be admitted a second time in its new queue."""
    found = report_all_nodes(accountant(ledger=True))
    assert resize(found, "u0", 2, 4)[0] is ResizeReason.FITS
    before = objects()
    group = replace(before.pod_groups[0], queue="renamed")
    queues = (queue("dept", cpu=(-1, 20_000)), queue("renamed", "dept", cpu=(-1, 9_000)))
    found.take_objects(replace(before, queues=queues, pod_groups=(group,)), 2)
    assert {each.queue for each in found.ledger.reservations.values()} == {"renamed"}
    assert resize(found, "u1", 2, 4)[0] is ResizeReason.REJECTED  # 6 charged, 2 reserved, 2 more do not fit 9
    assert resize(found, "u1", 2, 3)[0] is ResizeReason.FITS
