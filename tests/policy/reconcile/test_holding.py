"""The message for a container that waits for its pod's allocation."""

from __future__ import annotations

import pytest

from agent.policy.reconcile.holding import container_start_delay_reason
from agent.policy.reconcile.observation import DesiredPod
from tests.policy.nodes import machine, managers, pod


@pytest.mark.parametrize(
    ("cpus", "memory_policy", "warns"),
    [({0: "0-3", 1: "4-7"}, "Static", True), ({0: "0-3", 1: "4-7"}, "None", False), ({0: "0-7"}, "Static", False)],
)
def test_advice_to_share_warns_only_where_it_can_unpin_other_pods(cpus, memory_policy, warns):
    node = managers(machine(cpus, {numa: {"memory": 8 << 30} for numa in cpus}), memory_policy=memory_policy)
    message = container_start_delay_reason(node, None, DesiredPod(pod("db"), "kubelet"), "wait", is_restart=False)
    assert "annotate the pod with pinfold.dev/unplaced=share" in message
    assert ("can unpin the memory of all other pods" in message) == warns
