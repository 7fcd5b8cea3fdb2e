"""Which changes of a pod's cgroups belong to a resize, and which are drift."""

from dataclasses import replace

import pytest

from pinfold.enforcement.rules.drift import Drift
from pinfold.enforcement.rules.resize_writes import REPORT_SECONDS, DriftReview, review_drift
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.state import PodRecord, Resize, ResizeState
from tests.harness.nodes import named
from tests.harness.pods import guaranteed

APP, POD = ContainerCgroup("db", "app"), PodCgroup("db")
CPUSET = Drift(APP, "cpus", "1-4", "1-2")
LATER = REPORT_SECONDS - 1


def sized(cpu, *, desired="", actual=""):
    """Return the record of a pod that also has a container with 100m."""

    def build(cpu):
        return named("db", guaranteed("100m", name="proxy"), guaranteed(cpu)) if cpu else None

    state = ResizeState.PENDING if desired else ResizeState.IN_PROGRESS if actual else ResizeState.NONE
    return PodRecord(build(cpu), source="kubelet", resize=Resize(state, desired=build(desired), actual=build(actual)))


def quota(microseconds, key=APP):
    return Drift(key, "quota", "-1", str(microseconds))


def report(first, *passes):
    """Return the time, setting and writer of what is reported. A pass is its time, the pod's record, and what it finds."""
    review, reported = DriftReview({"db": first}), []
    for seconds, record, *found in (*passes, (60, passes[-1][1])):
        review = review_drift(review, found, {"db": record} if record else {}, seconds)
        reported += [(seconds, drift.setting, drift.writer) for drift in review.to_report]
    assert review.undecided == ()
    return reported


@pytest.mark.parametrize("record", [sized("2"), sized("4", desired="2"), sized("4", actual="2")])
def test_quotas_for_a_size_of_the_pod_are_never_reported(record):
    assert report(record, (0, record, quota(200_000), quota(210_000, POD))) == []


@pytest.mark.parametrize("microseconds", [50_500, 51_000, 70_000], ids=["exact", "rounded by systemd", "never seen"])
def test_quota_is_not_reported_if_the_resize_is_seen_afterward(microseconds):
    assert report(sized("2"), (0, sized("2"), quota(microseconds)), (LATER, sized("505m"))) == []


def test_unrelated_quota_is_reported_once_no_resize_has_followed():
    passes = (0, sized("2"), quota(210_000)), (LATER, sized("2")), (REPORT_SECONDS, sized("2"))
    assert report(sized("2"), *passes) == [(REPORT_SECONDS, "quota", "unknown")]


def test_resize_does_not_excuse_later_changes():
    passes = (0, sized("4")), (1, sized("4"), CPUSET), (2, sized("4"), quota(77_000))
    assert report(sized("2"), *passes) == [(1, "cpus", "unknown"), (60, "quota", "unknown")]


@pytest.mark.parametrize(
    ("first", "passes"),
    [
        pytest.param(sized("4"), [(1, sized("6"), CPUSET)], id="seen in the same pass"),
        pytest.param(sized("4"), [(0, sized("4"), CPUSET, quota(600_000)), (1, sized("6"))], id="not seen yet"),
        pytest.param(sized("6", actual="4"), [(0, sized("6", actual="4"), CPUSET), (1, sized("6"))], id="in progress"),
        pytest.param(sized("4", desired="6"), [(0, sized("4", desired="6"), CPUSET), (1, sized("6"))], id="pending"),
    ],
)
def test_stored_cpuset_that_a_resize_applies_is_attributed_to_the_kubelet(first, passes):
    assert report(first, *passes) == [(1, "cpus", "kubelet")]


def test_cpuset_that_another_program_sets_through_the_runtime_is_drift_although_it_restores_the_quota():
    assert report(sized("4"), (0, sized("4"), CPUSET, quota(400_000))) == [(60, "cpus", "unknown")]


def test_resize_that_never_ends_hides_no_drift():
    stuck = sized("6", actual="4")
    assert report(stuck, (0, stuck, CPUSET)) == [(60, "cpus", "unknown")]


def test_undecided_change_is_forgotten_with_its_pod():
    assert report(sized("2"), (0, sized("2"), quota(50_000)), (1, None)) == []


def test_every_change_is_drift_at_once_without_a_kubelet():
    record = replace(sized("2"), source="manifests")
    assert report(record, (0, record, quota(200_000))) == [(0, "quota", "unknown")]
