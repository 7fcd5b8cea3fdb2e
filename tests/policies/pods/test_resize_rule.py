"""Tests of how each `kubeletVersion` counts a resize that moves resources between containers (kubernetes#140047)."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Pod, maximum
from pinfold.model.state import PodRecord, Resize, ResizeState
from pinfold.model.versions import ResizeRule
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.policies.resize.state import effective_requests
from pinfold.reconcile.observation import Observation, Plan
from tests.harness.nodes import named, node
from tests.harness.pods import amounts, app, init, sized, spelt
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import Node, capacity, deferred_swap, said, two_containers
from tests.tools.replay.recordings import decide_round, differences, to_records


@pytest.mark.parametrize(("version", "admitted"), [("1.36", False), ("1.37", True), ("v1.38.1", True)])
def test_new_pod_fits_beside_deferred_swap_and_is_replayed(version: str, admitted: bool) -> None:
    host = deferred_swap(version)
    pods = *host.wanted.values(), named("new", app("cpu=2")), named("one-too-many", app("cpu=1"))
    made = decide_round(host.managers, host.node, Plan(host.state), Observation(list(map(DesiredPod, pods))))
    assert ("new" in made.plan.state.pods, "one-too-many" in made.plan.state.pods) == (admitted, False)
    assert differences(to_records([made])) == []


def test_report_follows_a_reloaded_version() -> None:
    host, maker = deferred_swap("1.36"), OccupancyMaker(NodeIdentity("worker-1"))
    later = replace(host.managers, config=replace(host.managers.config, kubelet_version="1.37"))
    for managers, own, total in ((host.managers, 12, 14), (later, 8, 10)):
        report = maker.report(host.state, managers, host.node, 1.0)
        assert spelt(report.pods["p"].terms.effective) == f"cpu={own} memory=6Gi"
        assert report.totals["cpu"].value() == total
        assert [each.terms.effective["cpu"].value() for each in report.pods["p"].containers] == [6, 6]


@pytest.mark.parametrize(("version", "outcome"), [("1.36", "resize-deferred"), ("1.37", "resize-started")])
def test_other_resize_fits_while_memory_moves_between_containers(version: str, outcome: str) -> None:
    host = Node(node(regular(16), kubelet_version=version), capacity("cpu=12 memory=13Gi"))
    host.want(two_containers("memory=6Gi", "memory=2Gi"), named("other", app("memory=1Gi")))
    assert said(host.want(two_containers("memory=2Gi", "memory=6Gi")))[-1] == "resize-started"
    assert said(host.want(named("other", app("memory=5Gi"))))[-1] == outcome


@st.composite
def versions_of_pod(draw: st.DrawFn) -> list[Pod]:
    """Three sizes of a pod with an init container and overhead. Some have a pod-level CPU request."""
    requests = st.builds("cpu={} memory={}Gi".format, st.integers(0, 6), st.integers(0, 6))
    has_pod_level = draw(st.booleans())
    return [
        replace(
            named("p", init(draw(requests)), app(draw(requests), name="a"), app(draw(requests), name="b")),
            resources=sized(f"cpu={draw(st.integers(12, 16))}") if has_pod_level else None,
            overhead=amounts("cpu=250m"),
        )
        for _ in range(3)
    ]


@given(versions_of_pod(), st.sampled_from([ResizeState.DEFERRED, ResizeState.INFEASIBLE]))
def test_effective_requests_are_the_largest_total(pods: list[Pod], state: ResizeState) -> None:
    actual, allocated, desired = pods
    record = PodRecord(allocated, resize=Resize(state, desired=desired, actual=actual))
    counted = pods[:2] if state is ResizeState.INFEASIBLE else pods
    expected = maximum(*(pod_requests(each, SizingOptions()) for each in counted))
    assert effective_requests(record, ResizeRule.LARGEST_TOTAL) == expected
