"""What a change of a pin's CPU preferences means for the other pods."""

from dataclasses import replace

from pinfold.model.pod import CPU_PREFERENCES
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named, node
from tests.harness.pods import guaranteed
from tests.harness.states import EPOCH
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import capacity


def on_numa_node(name, numa_node):
    pod = named(name, guaranteed("3"))
    return DesiredPod(replace(pod, annotations={CPU_PREFERENCES: f"numa-node={numa_node}"}))


def test_rejected_pod_gets_the_cpus_that_a_pin_leaves_in_the_same_reconciliation():
    managers = node(regular(8, numa=2), topology_policy="single-numa-node")
    allocatable = capacity("cpu=7 memory=64Gi")
    web = on_numa_node("web", 0)
    seen = Observation([on_numa_node("pin.db", 0), web])
    plan = decide(managers, allocatable, State(EPOCH, grants=fresh(managers)), seen, {})
    assert list(plan.refused) == ["default/web"]

    seen = Observation([on_numa_node("pin.db", 1), web])
    cpus = decide(managers, allocatable, plan.state, seen, plan.refused).state.grants.cpu
    assert (str(cpus.held_by("pin.db")), str(cpus.held_by("web"))) == ("4-6", "1-3")
