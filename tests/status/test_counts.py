"""A rejection is counted for the resource manager that caused it."""

import pytest

from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.status.counts import count_decision
from pinfold.status.series import Counters
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.policies.cpu_machines import regular

ROOM = NodeCapacity({}, {name: Quantity.of(2**50) for name in ("cpu", "memory", "hugepages-2Mi", "pods")})
HUGE = "cpu=1 memory=1Gi hugepages-2Mi=512Mi"


@pytest.mark.parametrize(
    ("container", "expected"),
    [
        pytest.param(guaranteed("64"), ["kubelet_cpu_manager_pinning_errors_total"], id="CPUs"),
        pytest.param(guaranteed("1", "64Ti"), ["kubelet_memory_manager_pinning_errors_total"], id="memory"),
        pytest.param(app(HUGE, HUGE), [], id="hugepages that others use"),
    ],
)
def test_pinning_error_is_counted_for_the_manager_that_failed(container, expected):
    managers = node(regular(8, numa=2), hugepages={"2Mi": 1}, memory_policy="Static")
    hugepages = FreeHugepages(rule=FreeHugepagesRule.REFUSE, free={0: {}, 1: {}})
    seen = Observation([DesiredPod(named("p", container))], hugepages=hugepages)
    plan = decide(managers, ROOM, State(Epoch(1, "0" * 16), grants=fresh(managers)), seen, {})
    (decision,), counters = plan.decisions, Counters()
    assert decision.reason == "UnexpectedAdmissionError"
    count_decision(counters, decision, managers, plan.state.grants)
    counted = [each.name for each, values in counters.totals() if any(values.values())]
    assert [name for name in counted if name.endswith("pinning_errors_total")] == expected
