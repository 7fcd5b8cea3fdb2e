"""Node views for server tests: a small machine, and pods admitted by the real policy."""

from dataclasses import replace

from pinfold.daemon.publish.published_state import ModeFilter
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import Epoch, PolicyInForce, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from pinfold.status.node_view import NodeView
from tests.harness.nodes import named, node
from tests.harness.pods import amounts, app
from tests.policies.cpu_machines import regular

CAPACITY = NodeCapacity(amounts("cpu=1000 memory=1Ti pods=1000"), amounts("cpu=1000 memory=1Ti pods=1000"))


def exclusive(name: str, cpus: int) -> Pod:
    """Return a pod with one container that requests the given number of exclusive CPUs."""
    size = f"cpu={cpus} memory=1Gi"
    return named(name, app(size, size, name="main"))


def shared(name: str) -> Pod:
    """A pod in the shared pool."""
    return named(name, app(name="main"))


def empty_view(managers: Managers | None = None) -> NodeView:
    """A node of 16 CPUs in two NUMA nodes, CPU 0 reserved, memory managed."""
    managers = managers or node(regular(16, sockets=2, numa=2), memory_policy="Static", topology_policy="restricted")
    policy = PolicyInForce("static", reserved_cpus=CPUSet.of([0]), memory_policy="Static", topology_policy="restricted")
    state = State(Epoch(1, "00112233445566aa"), 1, "boot", policy, fresh(managers))
    return NodeView(state=state, managers=managers, capacity=CAPACITY)


def with_pods(view: NodeView, *pods: Pod) -> NodeView:
    """Return the view after reconciling exactly these pods."""
    seen = Observation([DesiredPod(pod) for pod in pods], now_seconds=1.0)
    plan = decide(view.managers, view.capacity, view.state, seen, view.rejected)
    return replace(view, state=plan.state, rejected=plan.refused)


def released(view: NodeView) -> NodeView:
    """Return the view that the agent publishes after `pinfold release --apply`."""
    return ModeFilter(observe_only=False).filter_view(replace(view, paused=True, released=True))
