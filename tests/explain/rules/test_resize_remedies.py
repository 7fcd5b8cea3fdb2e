"""Every remedy that is named for a waiting resize ends it."""

import re
from collections import Counter
from dataclasses import replace

import pytest

from pinfold.commands.cli import main
from pinfold.explain.rules.resize_remedies import LAST_RESORT, RemedyFinder
from pinfold.model.devices import NodeDevices
from pinfold.policies.managers import start
from pinfold.tools.support_bundle.redaction import Redaction
from tests.harness.agents import pod_text, running
from tests.harness.snapshots import snapshot_of
from tests.harness.start_gate import gated
from tests.harness.state_managers import rules
from tests.policies.nodes import machine, managers, pod
from tests.policies.resize_model import GPU, Model

ALL_THREE = "recreate the pod with the new size, or recreate test/pod-web, or use topologyManagerPolicy: best-effort"


def test_status_and_explain_name_the_remedies_and_the_event_refers_to_them(tmp_path):
    under = rules(managers(machine({0: "0-3", 1: "4-7"}), topology_policy="single-numa-node"))
    with gated(tmp_path, under) as node:
        node.list_pod(pod("web", cpu="2"))
        node.list_pod(pod("db", cpu="2"))
        status = node.daemon.call("status", {})
        explained = node.daemon.call("explain", {"pod": "test/pod-db"})["pods"][0]
        node.daemon.call("pause", {"on": True})
        assert "pause --off" in node.daemon.call("status", {})["pods"][0]["resizeHint"]
    assert [each["resizeHint"] for each in status["pods"]] == [ALL_THREE, "", ""]
    assert f"hint: {ALL_THREE}" in explained["text"]
    assert explained["json"]["podsInTheWay"] == ["test/pod-web"]
    assert [(each.reason, "`pinfold explain test/pod-db`" in each.message) for each in node.events] == [
        ("ResizeDoesNotFit", True)
    ]
    assert "pod-web" not in str(Redaction(b"key").status(status))


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("waiting", "neighbors"), [(1, 12), (8, 6)])
def test_fewer_neighbors_are_tried_when_many_resizes_wait(tmp_path, waiting, neighbors):
    under = rules(managers(machine({0: "0-15", 1: "16-31"}), topology_policy="single-numa-node"))
    with gated(tmp_path, under) as node:
        for number in range(14):
            node.list_pod(pod(f"p{number}", cpu="1"))
        for number in range(waiting):
            node.list_pod(pod(f"p{number}", cpu="2"))
        explained = node.daemon.call("explain", {"pod": "test/pod-p0"})["pods"][0]
    assert len(explained["json"]["podsInTheWay"]) == neighbors


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("batch", "is_advised"), [("10", False), ("17", True)])
def test_recreating_is_not_advised_if_a_rejected_pod_would_take_the_room(tmp_path, capsys, batch, is_advised):
    config = {"topologyManagerPolicy": "single-numa-node", "reservedSystemCPUs": "0,16"}
    with running(tmp_path, **config) as agent:
        for name, cpus in ("db", "8"), ("web", "6"), ("cache", "6"), ("db", "10"), ("batch", batch):
            agent.manifest(name, pod_text(name, cpus))
            agent.control.call("look", {})
        status = agent.status()
        texts = [entry["resizeHint"] for entry in status["pods"] if entry["name"] == "db"]
        texts.append(agent.control.call("explain", {"pod": "db"})["pods"][0]["text"])
        with pytest.raises(SystemExit):
            main(["explain", "-f", str(agent.manifests / "db.yaml"), "--socket", str(tmp_path / "control.sock")])
        texts.append(" ".join(capsys.readouterr().out.split()))
    assert len(status["refused"]) == 1
    assert ["recreate the pod with the new size" in text for text in texts] == [is_advised] * 3


def lacks_its_size(model, name):
    """As in the kubelet, an admission can take the sibling of a reserved CPU. Such a pod is marked, but has its size."""
    return model.is_waiting(name) and model.state.pods[name].degraded_reason != "Misaligned"


def apply_remedy(model, name, remedy):
    """Do what the text says, as a user would."""
    verb, *_, last = remedy.split()
    subject = last.removeprefix("default/") if "/" in last else name
    if verb == "use":
        model.managers = start(model.managers.machine, replace(model.managers.config, topology_policy=last))
        model.reconcile(retry=True)
    else:
        manifest = model.pods[subject]
        model.leave(subject)
        if verb == "recreate":
            model.request(manifest)
            assert not lacks_its_size(model, subject)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(10), id="quick"),
        pytest.param(range(10, 120), id="long", marks=pytest.mark.long),
        pytest.param(range(2000), id="exhaustive", marks=pytest.mark.exhaustive),
    ],
)
def test_each_remedy_ends_the_resize(seeds):
    applied = Counter()
    for seed in seeds:
        model = Model(seed)
        for _ in range(5):
            model.arrive()
        model.arrive(most=8)  # often has to wait
        for name in list(model.state.pods):
            if model.is_waiting(name):
                continue
            model.request(model.build(name, 6, 0.1))
            devices = NodeDevices(model.devices, {GPU: tuple(1 << node for node in model.nodes)})
            finder = RemedyFinder(
                snapshot_of(model.managers, model.capacity, model.state, is_paused=False),
                devices,
                rejected=model.refused.values(),
            )
            remedies = finder.find(name)
            assert bool(remedies.hint) == lacks_its_size(model, name), (seed, name)
            deletions = [f"delete {other}" for other in remedies.pods_in_the_way]
            for remedy in filter(None, remedies.hint.partition(LAST_RESORT)[0].split(", or ") + deletions):
                trial = model.fork()
                apply_remedy(trial, name, remedy)
                assert not lacks_its_size(trial, name), (seed, name, remedy)
                applied[re.match(r"\w+ \w+", remedy)[0]] += 1
    assert len(applied) == 5, applied
