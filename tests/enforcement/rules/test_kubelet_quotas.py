"""The quotas that pinfold may write while the kubelet resizes a pod."""

from dataclasses import replace

import pytest

from pinfold.enforcement.rules.kubelet_quotas import find_quota_range
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.state import PodPhase, PodRecord, Resize, ResizeState
from tests.harness.nodes import named
from tests.harness.pods import guaranteed

SMALL_US, LARGE_US = 50_000, 350_000


def build_shrinking_pod():
    resize = Resize(ResizeState.IN_PROGRESS, actual=named("db", guaranteed("3500m")))
    return replace(PodRecord(named("db", guaranteed("500m")), PodPhase.RUNNING, 0.0, "kubelet"), resize=resize)


@pytest.mark.parametrize(
    ("is_force_deleted", "is_released", "wanted_us"),
    [(False, False, SMALL_US), (True, False, LARGE_US), (False, True, LARGE_US)],
)
def test_container_keeps_the_larger_quota_if_the_end_of_its_decrease_may_never_be_seen(
    is_force_deleted, is_released, wanted_us
):
    record = replace(build_shrinking_pod(), is_force_deleted=is_force_deleted)
    pod = record.pod
    quotas = find_quota_range(ContainerCgroup(pod.uid, pod.containers[0].name), record, is_released=is_released)
    assert (quotas.wanted_us, quotas.allows(SMALL_US), quotas.allows(LARGE_US)) == (
        wanted_us,
        wanted_us == SMALL_US,
        True,
    )


def test_shrinking_pod_gets_its_old_quota_because_cgroup_v1_rejects_a_container_with_more():
    record = build_shrinking_pod()
    assert find_quota_range(PodCgroup(record.pod.uid), record, is_released=False).wanted_us == LARGE_US


def test_container_loses_its_old_quota_if_cgroup_v1_would_reject_the_new_one_of_its_pod():
    record = build_shrinking_pod()
    quotas = find_quota_range(ContainerCgroup(record.pod.uid, record.pod.containers[0].name), record, is_released=False)
    assert [quotas.allows(found_us, is_pod_quota_kept=False) for found_us in (SMALL_US, LARGE_US)] == [True, False]
