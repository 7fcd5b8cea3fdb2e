"""Tests of editing a running pod's manifest: an edit that would be rejected is reported and terminates nothing."""

from dataclasses import replace

import pytest

from pinfold.model.pod import Pod
from pinfold.model.state import Epoch, PodPhase, PodRecord, State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.reconcile.manifest_edits import keep_running
from tests.harness.nodes import admitted, named, node
from tests.harness.pods import app, guaranteed
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import ROOM

MANAGERS = node(regular(8))
RUNNING = named("a", guaranteed("3"))
OTHER = named("b", guaranteed("2"))


def state_with_running_pods(source: str = "manifests", phase: PodPhase = PodPhase.RUNNING) -> State:
    records = {pod.uid: PodRecord(pod, phase, source=source, fingerprint="old") for pod in (RUNNING, OTHER)}
    return State(Epoch(1, "0" * 16), grants=admitted(MANAGERS, RUNNING, OTHER), pods=records)


def edited_manifest(pod: Pod, source: str = "manifests") -> DesiredPod:
    return DesiredPod(replace(pod, uid=""), source, "new")


@pytest.mark.parametrize(
    ("pod", "why"),
    [
        pytest.param(named("a"), "spec.containers: Required value", id="no containers"),
        pytest.param(named("a", guaranteed("6")), "needs 6 exclusive CPUs", id="does not fit with the other pods"),
        pytest.param(named("a", app("hugepages-2Mi=3Mi", "hugepages-2Mi=3Mi")), "hugepages-2Mi", id="half a hugepage"),
    ],
)
def test_pod_keeps_running_while_edited_manifest_is_rejected(pod: Pod, why: str) -> None:
    wanted, problems = keep_running(
        snapshot_of(MANAGERS, ROOM, state_with_running_pods()), [edited_manifest(pod), edited_manifest(OTHER)]
    )
    assert [(each.pod, each.fingerprint) for each in wanted] == [(RUNNING, "old"), (replace(OTHER, uid=""), "new")]
    assert len(problems) == 1
    assert problems[0].startswith("pod default/a keeps running unchanged because its edited manifest was rejected: ")
    assert why in problems[0]


def test_misspelled_key_does_not_terminate_pod() -> None:
    """With the typo `resource:`, the pod would be admitted without its exclusive CPUs."""
    finding = LintFinding(
        "unknown-field", LintSeverity.ERROR, "spec.containers[0].resource", "", "did you mean resources?"
    )
    wanted, problems = keep_running(
        snapshot_of(MANAGERS, ROOM, state_with_running_pods()),
        [replace(edited_manifest(named("a", app())), findings=(finding,))],
    )
    assert [(each.pod, each.fingerprint) for each in wanted] == [(RUNNING, "old")]
    assert problems[0].endswith(
        "was rejected: spec.containers[0].resource: did you mean resources? (correct or restore the manifest)"
    )
    noted = replace(edited_manifest(named("a", app())), findings=(replace(finding, severity=LintSeverity.NOTE),))
    assert keep_running(snapshot_of(MANAGERS, ROOM, state_with_running_pods()), [noted]) == ([noted], ())


def test_edit_validation_counts_current_pod_resources_as_free() -> None:
    wanted = [edited_manifest(named("a", guaranteed("5")))]  # with the three CPUs that the pod has now
    assert keep_running(snapshot_of(MANAGERS, ROOM, state_with_running_pods()), wanted) == (wanted, ())
    _, problems = keep_running(snapshot_of(MANAGERS, ROOM, state_with_running_pods(), is_paused=True), wanted)
    assert "while the agent is paused" in problems[0]


def test_only_edits_of_running_pods_are_validated() -> None:
    wrong = edited_manifest(named("a"))
    for state in (
        state_with_running_pods(phase=PodPhase.TERMINATING),
        state_with_running_pods(source="apiserver"),
        State(Epoch(1, "0" * 16)),
    ):
        assert keep_running(snapshot_of(MANAGERS, ROOM, state), [wrong]) == ([wrong], ())
    listed = edited_manifest(named("a"), source="kubelet")
    assert keep_running(snapshot_of(MANAGERS, ROOM, state_with_running_pods(source="kubelet")), [listed]) == (
        [listed],
        (),
    )
