"""The message for a container that waits for its pod's allocation."""

from dataclasses import replace

import pytest

from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.start_waits import container_start_delay_reason
from tests.policies.nodes import machine, managers, pod


@pytest.mark.parametrize(
    ("cpus", "memory_policy", "may_share"),
    [({0: "0-3", 1: "4-7"}, "Static", False), ({0: "0-3", 1: "4-7"}, "None", True), ({0: "0-7"}, "Static", True)],
)
def test_owner_can_choose_the_shared_pool_only_where_that_unpins_no_other_pod(cpus, memory_policy, may_share):
    node = managers(machine(cpus, {numa: {"memory": 8 << 30} for numa in cpus}), memory_policy=memory_policy)

    def find_reason(default_policy, choice):
        annotated = replace(pod("db"), annotations={"pinfold.dev/unplaced": choice})
        return container_start_delay_reason(
            node, None, DesiredPod(annotated, "kubelet"), default_policy, is_restart=False
        )

    assert ("annotate the pod with pinfold.dev/unplaced=share" in find_reason("wait", "")) == may_share
    assert (find_reason("wait", "share") == "") == may_share
    assert ("unplaced=share has no effect on this node" in find_reason("wait", "share")) != may_share
    assert (find_reason("share", "share"), bool(find_reason("share", "wait"))) == ("", True)
