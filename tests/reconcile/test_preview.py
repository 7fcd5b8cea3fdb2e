"""`explain` predicts what the agent does with the edited manifest of a running pod."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.explain.display.explanation import Explanation, explain_each
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, ResizeState, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.observation import Observation
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular

AMOUNTS = {"cpu": Quantity.of(7), "memory": Quantity.parse("16Gi")}
CAPACITY = NodeCapacity(AMOUNTS, AMOUNTS)
EXCLUSIVE = {"InPlacePodVerticalScalingExclusiveCPUs": True, "InPlacePodVerticalScalingExclusiveMemory": True}


def state_after_reconcile(managers: Managers, state: State | None, *wanted: DesiredPod, paused: bool = False) -> State:
    state = state or State(Epoch(0, "0" * 16), grants=fresh(managers))
    return decide(managers, CAPACITY, state, Observation(wanted, paused=paused), {}).state


def explain_edit(managers: Managers, state: State, wanted: DesiredPod, *, paused: bool = False) -> Explanation:
    wanted = replace(wanted, pod=replace(wanted.pod, uid=""), source="manifests")  # as in a manifest file
    (found,) = explain_each(snapshot_of(managers, CAPACITY, state, is_paused=paused), [wanted])
    return found


def manifest(pod: Pod, fingerprint: str = "same") -> DesiredPod:
    return DesiredPod(pod, fingerprint=fingerprint)


def single_container_pods(*cpus: str) -> st.SearchStrategy[Pod]:
    sizes = st.tuples(st.sampled_from(cpus), st.sampled_from(["1Gi", "2Gi"]))
    burstable = sizes.map(lambda each: app(f"cpu={each[0]} memory={each[1]}"))
    return (sizes.map(lambda each: guaranteed(*each)) | burstable).map(lambda each: named("web", each))


@given(
    single_container_pods("1", "1500m", "2"),
    single_container_pods("1", "1500m", "3", "5", "9"),
    st.booleans(),
    st.booleans(),
    st.booleans(),
)
def test_resize_preview_matches_actual_resize(old: Pod, new: Pod, exclusive: bool, memory: bool, paused: bool) -> None:
    managers = node(
        regular(8), feature_gates=EXCLUSIVE if exclusive else {}, memory_policy="Static" if memory else "None"
    )
    other = manifest(named("other", guaranteed("3")))
    state = state_after_reconcile(managers, None, manifest(old), other)
    found = explain_edit(managers, state, manifest(new), paused=paused).encoded
    after = state_after_reconcile(managers, state, manifest(new), other, paused=paused)
    resize = after.pods["web"].resize
    outcomes = {ResizeState.NONE: None, ResizeState.IN_PROGRESS: "accepted", ResizeState.PENDING: "deferred"}
    assert found["resize"] == outcomes.get(resize.state, str(resize.state))
    assert found["admitted"] == (resize.desired is None)
    assert resize.message in found["message"]
    if found["admitted"]:
        assert found["containers"][0]["cpus"] == str(after.grants.cpu.held_by("web") or after.grants.cpu.default)


@pytest.mark.parametrize(
    ("cpus", "outcome"), [("3", "accepted"), ("5", "deferred"), ("9", "infeasible"), ("1500m", "accepted")]
)
def test_preview_runs_kubelet_checks_before_resizing_cpus(cpus: str, outcome: str) -> None:
    managers = node(regular(8))
    pods = (named("web", guaranteed("2")), named("other", guaranteed("3")))
    state = state_after_reconcile(managers, None, *(DesiredPod(each, "kubelet") for each in pods))
    found = explain_edit(managers, state, manifest(named("web", guaranteed(cpus)))).encoded
    assert (found["resize"], found["admitted"]) == (outcome, outcome == "accepted")
    assert [each["cpus"] for each in found["containers"]] == {"3": ["1-2,6"], "1500m": ["0-2,6-7"]}.get(cpus, [])


def test_preview_reports_that_non_resize_edit_recreates_pod() -> None:
    managers = node(regular(8))
    state = state_after_reconcile(managers, None, manifest(named("web", guaranteed("2"))))
    edit = manifest(named("web", guaranteed("7")), "another image")
    found = explain_edit(managers, state, edit)
    assert (found.encoded["admitted"], found.encoded["resize"]) == (True, None)
    assert "is running and would be recreated" in found.text
    typo = LintFinding("unknown-field", LintSeverity.ERROR, "spec.volume", "", "did you mean volumes?")
    found = explain_edit(managers, state, replace(edit, findings=(typo,)))
    assert (found.encoded["admitted"], found.encoded["message"]) == (False, "spec.volume: did you mean volumes?")
