"""Tests of pending resizes: which are retried, in which order, and what they release for other pods."""

from dataclasses import replace
from typing import Any

from pinfold.model.pod import Pod
from pinfold.model.state import ResizeState
from pinfold.pods.desired import DesiredPod
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import Node, capacity, cpu, exclusive_node, sizes


def shared_node(cpus: int) -> Node:
    return Node(node(regular(4)), capacity(f"cpu={cpus} memory=8Gi"))


def burstable(name: str, cpus: int) -> Pod:
    return named(name, app(f"cpu={cpus}", "cpu=64"))


def with_cpu_request(pod: Pod, cpus: int) -> Pod:
    return sizes(pod, f"cpu={cpus}", "cpu=64")


def reconcile_and_describe(here: Node, *, retry: bool = False, **seen: Any) -> list[str]:
    """Reconcile once, and format each decision like "resize-started a pod_resized".

    seen: additional fields of the observation.
    """
    wanted = [DesiredPod(pod) for pod in here.wanted.values()]
    observation = Observation(wanted, now_seconds=here.now + 1, **seen)
    decisions = here.decide(observation, retry=retry)
    return [" ".join(filter(None, (each.event, each.pod.name, each.reason))) for each in decisions]


def test_deferred_resize_is_retried_when_resources_may_have_changed() -> None:
    here = shared_node(6)
    one, two = burstable("one", 2), burstable("two", 3)
    here.want(one, two)
    here.want(with_cpu_request(one, 4))
    assert here.record("one").resize.state is ResizeState.DEFERRED
    here.node = capacity("cpu=7 memory=8Gi")
    assert reconcile_and_describe(here) == [], "the state shows no change"
    assert reconcile_and_describe(here, retry=True) == ["resize-started one periodic_retry"]


def test_resize_that_stays_deferred_releases_nothing() -> None:
    here = shared_node(6)
    one, two, full = burstable("one", 1), replace(burstable("two", 1), priority=1), burstable("full", 4)
    here.want(one, two, full)
    here.want(with_cpu_request(one, 2), with_cpu_request(two, 4))
    here.node = capacity("cpu=7 memory=8Gi")
    assert reconcile_and_describe(here, retry=True) == ["resize-started one periodic_retry"]


def test_deferred_resize_is_retried_on_any_state_change() -> None:
    here = shared_node(6)
    one, two = burstable("one", 2), burstable("two", 3)
    here.want(one, two)
    here.want(with_cpu_request(one, 4))
    here.node = capacity("cpu=7 memory=8Gi")
    here.wanted["two"] = with_cpu_request(two, 5)  # a resize request changes the state, but releases nothing
    assert reconcile_and_describe(here) == [
        "resize-requested two",
        "resize-started one periodic_retry",
        "resize-deferred two OutOfcpu",
    ]


def test_infeasible_resize_is_retried_only_after_config_or_machine_change() -> None:
    here = shared_node(6)
    one, two, three = replace(burstable("one", 2), priority=1), burstable("two", 3), burstable("three", 1)
    here.want(one, two, three)
    here.want(with_cpu_request(one, 7), with_cpu_request(three, 2))
    states = {name: here.record(name).resize.state for name in ("one", "three")}
    assert states == {"one": ResizeState.INFEASIBLE, "three": ResizeState.DEFERRED}
    here.node = capacity("cpu=12 memory=8Gi")
    del here.wanted["two"]
    assert reconcile_and_describe(here) == ["released two", "resize-started three pod_terminated"]
    assert reconcile_and_describe(here, retry=True) == ["resize-started one"]


def test_paused_agent_defers_resizes_of_pinned_pods_only() -> None:
    here = exclusive_node(regular(8))
    pinned, other = named("pinned", guaranteed("2")), burstable("shared", 1)
    here.want(pinned, other)
    here.wanted |= {"pinned": sizes(pinned, cpu(3)), "shared": with_cpu_request(other, 2)}
    requested = ["resize-requested pinned", "resize-requested shared"]
    assert reconcile_and_describe(here, paused=True) == [*requested, "resize-started shared"]
    assert here.record("pinned").resize.state is ResizeState.PENDING
    assert reconcile_and_describe(here) == ["resize-started pinned"]


def test_terminating_pod_is_not_resized_and_does_not_block_other_resizes() -> None:
    here = shared_node(7)
    ends, stays, full = burstable("ends", 1), burstable("stays", 1), burstable("full", 5)
    here.want(ends, stays, full)
    here.want(with_cpu_request(ends, 2))
    here.want(with_cpu_request(stays, 2))
    here.node = capacity("cpu=9 memory=8Gi")
    del here.wanted["ends"]
    alive = frozenset({("ends", "app")})
    assert reconcile_and_describe(here, retry=True, alive=alive) == [
        "terminating ends",
        "resize-started stays periodic_retry",
    ]


def test_resources_released_by_resize_are_reused_in_same_reconciliation() -> None:
    here = shared_node(6)
    one, two = burstable("one", 4), burstable("two", 3)
    here.want(one, two)
    assert list(here.refused) == ["default/two"]
    here.wanted["one"] = with_cpu_request(one, 3)
    assert reconcile_and_describe(here) == ["resize-requested one", "resize-started one", "admitted two"]


def test_retry_order_uses_qos_class_of_pod_level_resources() -> None:
    here = Node(node(regular(4), cpu_policy="none"), capacity("cpu=6 memory=8Gi"))
    one, sure = burstable("one", 1), named("sure", app(), resources=sized(cpu(1), cpu(1)))
    full = burstable("full", 4)
    here.want(one, sure, full)
    here.want(with_cpu_request(one, 2))
    here.want(replace(sure, resources=sized(cpu(2), cpu(2))))
    del here.wanted["full"]
    here.node = capacity("cpu=3 memory=8Gi")
    assert reconcile_and_describe(here) == ["released full", "resize-started sure pod_terminated"]
    assert here.record("one").resize.state is ResizeState.DEFERRED
