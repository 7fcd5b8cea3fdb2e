"""Tests that a faulty node report cannot corrupt the accounting or affect other nodes."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.node_report import NodeReport
from pinfold.parts.queues.accounting.view import captured_jobs, jobs_of_capture
from pinfold.parts.queues.rules.charge import NANO, QueueAmounts
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from tests.parts.queues.accounting.accountants import EPOCH, accountant, full, objects, reported
from tests.parts.queues.accounting.resizes import ask, stored

STALE = 1000  # a time at which every node is stale
NODE_CORES = 64


def cores(found, queue="leaf"):
    return found.accounting.totals.of(queue).allocated.cpu / NANO


def accountant_watching_pods(*pods, ledger=False):
    found = accountant(ledger=ledger)
    found.take_objects(objects(), 0, {each.uid: each for each in pods})
    return found


def without_pods():
    found = Accountant(AccountantOptions(untrusted_reports=True), 0)
    found.take_objects(objects(), 0)
    return found


def apply_pod_changes(found, now, **pods):
    found.take_objects(found.known.objects, now, pods)


@pytest.mark.parametrize("now", [1, STALE], ids=["alive", "stale"])
@pytest.mark.parametrize("phase", [None, "Failed", "Succeeded"])
def test_deleted_or_terminated_pod_is_not_charged_despite_report(phase, now):
    job = stored("job", 8, 1)
    found = accountant_watching_pods(job)
    found.take_report(full("n0", 1, job=reported(8, "job")), 0)
    found.tick(now)
    apply_pod_changes(found, now, job=phase and replace(job, status=replace(job.status, phase=phase)))
    assert cores(found) == 0


@pytest.mark.parametrize("now", [1, STALE], ids=["alive", "stale"])
def test_new_pods_and_upsizes_are_charged_before_node_reports_them(now):
    found = accountant_watching_pods(stored("x", 2, 1))
    found.take_report(full("n0", 1, x=reported(2, "x")), 0)
    found.tick(now)
    apply_pod_changes(found, now, new=stored("new", 3, 1), x=stored("x", 6, 2, actual=2))
    assert cores(found) == 9


def test_pods_on_stale_node_are_charged_from_api_server_data():
    found = accountant_watching_pods(stored("x", 2, 1))
    report = full("n0", 1, x=reported(8, "x"))
    found.take_report(report, 0)
    assert cores(found) == 8
    found.tick(STALE)
    assert cores(found) == 2
    assert found.accounting.stale_totals().of("leaf").allocated.cpu == 2 * NANO
    found.take_report(NodeReport("n0", report.stamp, report.stamp), STALE + 1)
    assert cores(found) == 8


def test_admitted_growth_stays_reserved_when_node_goes_stale():
    found = accountant_watching_pods(stored("x", 2, 1), stored("y", 2, 1), ledger=True)
    found.take_report(full("n0", 1, x=reported(8, "x"), y=reported(2, "y")), 0)
    assert ask(found, stored("x", 2, 1), 8, now=120) is ResizeReason.FITS
    found.tick(121)
    assert ask(found, stored("y", 2, 1), 3, now=121) is ResizeReason.REJECTED


def test_initial_pod_list_corrects_earlier_report():
    found = accountant()
    found.take_report(full("n0", 1, gone=reported(8, "gone"), x=reported(1, "x")), 0)
    apply_pod_changes(found, 1, x=stored("x", 2, 1))
    assert cores(found) == 2


@pytest.mark.parametrize("node", ["n0", "n1"])
def test_a_report_changes_neither_the_queue_nor_the_job_of_a_pod(node):
    found = accountant_watching_pods(stored("x", 2, 1))
    jobs = jobs_of_capture(captured_jobs(found))
    found.take_report(full(node, 1, x=reported(2, "other")._replace(pod_group="", queue="dept", preemptible=False)), 0)
    found.tick(100)
    assert jobs_of_capture(captured_jobs(found)) == jobs


@pytest.mark.parametrize("watched", [True, False])
def test_node_cannot_charge_more_than_its_capacity(watched):
    found = accountant_watching_pods(stored("x", 2, 1), stored("y", 2, 1)) if watched else without_pods()
    huge = QueueAmounts(10**20, 10**30, 10**12)
    pods = dict.fromkeys("xy", reported(1)._replace(allocated=huge, requested=huge))
    found.take_report(full("n0", 1, **pods), 0)
    totals = found.accounting.totals.of("leaf")
    assert totals.allocated == totals.requested == QueueAmounts.of(objects().nodes[0].allocatable)
    found.take_report(NodeReport("n0", (EPOCH, 2), (EPOCH, 1), {"y": reported(2)}), 1)
    found.take_report(NodeReport("n0", (EPOCH, 3), (EPOCH, 2), {"x": reported(3)}), 1)
    assert cores(found) == 5


def test_deferred_resizes_are_charged_in_full_even_beyond_node_capacity():
    found = accountant_watching_pods(*(stored(uid, 60, 2, actual=30, reason="Deferred") for uid in "xy"))
    found.take_report(full("n0", 1, x=reported(61, "x"), y=reported(60, "y")), 0)
    assert cores(found) == 120


@pytest.mark.parametrize("first", [True, False])
def test_node_report_cannot_cancel_charge_of_pod_on_another_node(first):
    found = without_pods()
    reports = [full("n0", 1, x=reported(2, "x")), full("n1", 1, x=reported(3, "x")._replace(pod_group="", queue=""))]
    for report in reports if first else reversed(reports):
        found.take_report(report, 0)
    assert cores(found) == 2


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("nodes", "seconds"), [(100, 1), (3000, 30), (5000, 40)])
def test_heartbeat_interval_scales_with_cluster_size(nodes, seconds):
    found = accountant()
    for number in range(nodes):
        found.take_report(full(f"n{number}", 1), 0)
    assert found.heartbeat_seconds() == seconds


SIZES = st.dictionaries(st.sampled_from("uvwx"), st.integers(1, 100))
STEPS = st.lists(st.tuples(st.sampled_from(["api", "n0", "n1", "stale"]), SIZES), max_size=10)


@given(STEPS)
def test_charge_stays_between_pod_request_and_node_capacity(steps):
    found, api, now = accountant_watching_pods(), {}, 0
    for number, (what, sizes) in enumerate(steps):
        if what == "api":
            apply_pod_changes(
                found, now, **{uid: stored(uid, sizes[uid], 1) if uid in sizes else None for uid in "uvwx"}
            )
            api = sizes
        elif what == "stale":
            found.tick(now := now + STALE)
        else:
            found.take_report(full(what, number, **{uid: reported(size, uid) for uid, size in sizes.items()}), now)
        least = sum(api.values())
        assert least <= cores(found) <= (least if what == "stale" or not api else max(least, NODE_CORES))
        assert all(found.accounting.charge_of(uid).allocated.cpu >= size * NANO for uid, size in api.items())
