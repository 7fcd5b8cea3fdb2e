"""The quotas that pinfold may write while the kubelet resizes a pod."""

from __future__ import annotations

from dataclasses import replace

import pytest

from pinfold.enforcement.rules.kubelet_quotas import find_quota_range
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.state import PodPhase, PodRecord, Resize, ResizeState
from tests.harness.nodes import named
from tests.harness.pods import guaranteed

SMALL_US, LARGE_US = 50_000, 350_000


@pytest.mark.parametrize(
    ("is_force_deleted", "is_released", "wanted_us"),
    [(False, False, SMALL_US), (True, False, LARGE_US), (False, True, LARGE_US)],
)
def test_container_keeps_the_larger_quota_if_the_end_of_its_decrease_may_never_be_seen(
    is_force_deleted, is_released, wanted_us
):
    pod = named("db", guaranteed("500m"))
    resize = Resize(ResizeState.IN_PROGRESS, actual=named("db", guaranteed("3500m")))
    record = replace(PodRecord(pod, PodPhase.RUNNING, 0.0, "kubelet"), resize=resize, is_force_deleted=is_force_deleted)
    quotas = find_quota_range(ContainerCgroup(pod.uid, pod.containers[0].name), record, is_released=is_released)
    assert (quotas.wanted_us, quotas.allows(SMALL_US), quotas.allows(LARGE_US)) == (
        wanted_us,
        wanted_us == SMALL_US,
        True,
    )
