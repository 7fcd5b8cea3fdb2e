"""A correct manifest raises no problem, and a manifest whose pod cannot run raises one."""

import json
import re
import textwrap
from pathlib import Path

import pytest
import yaml

import pinfold
from pinfold.pods.sources import manifests
from tests.daemon.simulation import Simulation
from tests.docs.pages import PAGES, ROOT
from tests.harness.agents import TWO_SOCKETS, pod_text
from tests.harness.shared import SHARED

# the marks on which alerts are based
ALERTING_MARKS = ("unplaced", "degraded", "misaligned", "startedUnpinned", "notApplied")
_BLOCK = re.compile(r"^( *)(?:apiVersion: v1|kind: Pod|spec:)\n(?:\1(?: |kind:|metadata:|spec:).*\n)+", re.MULTILINE)
MAIN = {"name": "main", "image": "example"}


@pytest.fixture(params=["container", "pod"])
def node(tmp_path, request):
    node = Simulation(tmp_path, TWO_SOCKETS, copies=False)
    node.configure(topologyManagerPolicy="best-effort", topologyManagerScope=request.param)
    node.start()
    yield node
    node.kill()


def find_pods(paths):
    """Yield the pods in these texts, including those of which only the spec is shown."""
    for path in paths:
        for block in _BLOCK.finditer(path.read_text(encoding="utf-8")):
            try:
                pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "example"}}
                pod |= yaml.safe_load(textwrap.dedent(block[0]))
            except yaml.YAMLError:
                continue
            is_template = "$" in block[0]  # of a shell script
            if pod["kind"] == "Pod" and "containers" in pod.get("spec", ()) and not is_template:
                yield pod


def status_with(node, pod):
    """Return the status of the node while it has only this pod."""
    (node.folder / "manifests/pod.json").write_text(json.dumps(pod))
    node.notify()
    status = node.views.read()[1].status()
    node.delete("pod")
    return status


def assert_raises_nothing(node, pod):
    status = status_with(node, pod)
    assert (status["ready"], status["problems"], status["refused"]) == (True, [], []), pod
    (admitted,) = status["pods"]
    assert not any(admitted[mark] for mark in ALERTING_MARKS), pod


@pytest.mark.sampled(every=2)
def test_no_example_of_the_manual_raises_a_problem_or_an_alert(node):
    files = ("examples/pod-level/pods.yaml", "examples/kubernetes/pinned-pod.yaml")
    pods = list(
        find_pods(
            [*PAGES, *(ROOT / name for name in files), Path(pinfold.__file__).parent / "tools/examples/pods.yaml"]
        )
    )
    assert len(pods) >= 10
    for pod in pods:
        status = status_with(node, pod)
        assert status["problems"] == [], pod
        # an example may need another machine, or show a rejection
        assert len(status["pods"]) + len(status["refused"]) == 1
        assert not any(admitted[mark] for admitted in status["pods"] for mark in ALERTING_MARKS), pod


@pytest.mark.long(light=True)
@pytest.mark.skipif(not (SHARED / "designs").is_dir(), reason="needs ../shared/designs")
def test_no_valid_example_of_the_design_documents_raises_a_problem_or_an_alert(node):
    pods = list(find_pods(sorted((SHARED / "designs").iterdir())))
    assert len(pods) >= 8
    for pod in pods:
        assert_raises_nothing(node, pod)


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    "spec",
    [
        {"resources": {"limits": {"cpu": 4, "memory": "4Gi"}}, "containers": [MAIN]},
        {"resources": {"limits": {"cpu": "2500m", "memory": "4Gi"}}, "containers": [MAIN]},
        {"containers": [{**MAIN, "resources": {"limits": {"cpu": "2500m", "memory": "1Gi"}}}]},
        {"containers": [{**MAIN, "resources": {"limits": {"cpu": 2}}}]},
    ],
)
def test_note_or_shared_cpus_are_no_problem(node, spec):
    assert_raises_nothing(node, {**yaml.safe_load(pod_text("db")), "spec": spec})


@pytest.mark.parametrize("memory", ["512m", "2048"])
def test_pod_that_cannot_run_is_a_problem(node, memory):
    status = status_with(node, yaml.safe_load(pod_text("cache", "2", memory=memory)))
    (problem,), (details,) = status["problems"], status["problemDetails"]
    assert "too little memory to run any process" in problem
    assert (details["kind"], details["pods"]) == ("manifests", ["default/cache"])


def test_error_in_a_lint_costs_only_the_findings(node, monkeypatch):
    monkeypatch.setattr(manifests, "lint_manifest", lambda *_: 1 / 0)
    status = status_with(node, yaml.safe_load(pod_text("db", "2")))
    assert status["pods"][0]["containers"][0]["isolation"] == "container"
    assert "ZeroDivisionError" in str(status["problems"])
