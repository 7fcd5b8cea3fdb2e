"""A pod's size counts as pinned only if the agent's annotation says so for that size."""

import json
from dataclasses import replace

import pytest

from agent.fleet.pinned_size import find_obstacle
from agent.formats.workloads.pods import encode_pod
from agent.model.occupancy import STATUS_ANNOTATION
from agent.policy.cgroups.verification import APPLIED, NodeVerification
from tests.docs.pages import ROOT, fenced
from tests.fleet.agents import Worker, small
from tests.support.nodes import named
from tests.support.pods import app, guaranteed, init, sized

SIDECAR = guaranteed("100m", "128Mi", "exporter")
POD_LEVEL = {"topology_scope": "pod", "feature_gates": {"PodLevelResourceManagers": True}}


def db(cpus, memory="4Gi"):
    return named("db", init("cpu=1 memory=1Gi", "cpu=1 memory=1Gi"), guaranteed(cpus, memory), SIDECAR)


def whole_pod(cpus, memory="4Gi", own="1"):
    size = f"cpu={cpus} memory={memory}"
    return replace(named("db", guaranteed(own), app(name="helper")), resources=sized(size, size))


def reason(document, *, needs_cpus=True):
    obstacle = find_obstacle(document, needs_cpus=needs_cpus)
    return obstacle.reason if obstacle else ""


@pytest.mark.parametrize(
    ("config", "before", "after"),
    [
        pytest.param({}, db("2"), db("3"), id="more CPUs"),
        pytest.param({}, db("3"), db("2"), id="fewer CPUs"),
        pytest.param({}, db("2"), db("2", "5Gi"), id="more memory"),
        pytest.param({}, db("2"), db("2", "3Gi"), id="less memory"),
        pytest.param({}, db("500m"), db("1"), id="from the shared pool"),
        pytest.param({"memory_policy": "None"}, db("2"), db("3", "5Gi"), id="memory is not pinned"),
        pytest.param(POD_LEVEL, whole_pod("2"), whole_pod("3"), id="pod-level CPUs"),
        pytest.param(POD_LEVEL, whole_pod("2"), whole_pod("2", "5Gi"), id="pod-level memory"),
        pytest.param(POD_LEVEL, whole_pod("3"), whole_pod("3", own="2"), id="within a pod-level allocation"),
        pytest.param(
            POD_LEVEL | {"topology_scope": "container"}, whole_pod("3"), whole_pod("3", own="2"), id="container scope"
        ),
    ],
)
def test_new_size_is_pinned_only_once_the_agent_has_reported_it(config, before, after):
    node = Worker(small(**config), before)
    stale = node.pod("db") | {"spec": encode_pod(after)["spec"]}
    assert reason(stale).startswith("the agent has not reported the new size")
    node.run(after)
    assert reason(node.pod("db")) == ""


@pytest.mark.parametrize("after", [db("4"), db("2", "70Gi")], ids=["CPUs", "memory"])
def test_size_that_does_not_fit_is_not_pinned(after):
    node = Worker(small(), db("2"), named("other", guaranteed("4")))
    node.run(after)
    assert reason(node.pod("db")).startswith("the pod is Degraded: the kubelet resized the pod")


@pytest.mark.parametrize("text", ["", "{", '{"schema":2}', "copy"])
def test_missing_invalid_or_copied_annotation_is_no_success(text):
    document = Worker(small(), db("2")).pod("db")
    annotations = document["metadata"]["annotations"]
    annotations[STATUS_ANNOTATION] = annotations[STATUS_ANNOTATION].replace('"db"', '"old"') if text == "copy" else text
    assert reason(document) == "no agent has reported the pod"


@pytest.mark.parametrize("allocated", ["4Gi", "5Gi"], ids=["not accepted", "not applied"])
def test_resize_of_unpinned_memory_must_be_applied_by_the_kubelet(allocated):
    document, old = Worker(small(memory_policy="None"), db("2", "5Gi")).pod("db"), {"cpu": "2", "memory": "4Gi"}
    status = {"allocatedResources": old | {"memory": allocated}, "resources": {"requests": old, "limits": old}}
    document["status"] = {"qosClass": "Guaranteed", "containerStatuses": [{"name": "app", **status}]}
    assert reason(document).startswith("the kubelet has not applied the resize")


def test_each_pinned_container_must_run():
    node = Worker(small(), db("2"))
    node.show(verification=NodeVerification({"db": {"exporter": APPLIED}}))
    assert reason(node.pod("db")).endswith("container app is not running")


def test_fraction_of_a_cpu_fails_at_once_unless_only_memory_must_be_pinned():
    document = Worker(small(), db("2500m")).pod("db")
    assert find_obstacle(document, needs_cpus=True).is_final
    assert reason(document, needs_cpus=False) == ""
    unpinned = Worker(small(memory_policy="None"), db("2")).pod("db")
    assert reason(unpinned, needs_cpus=False) == "the pod has no pinned memory on its node"


def test_agent_publishes_the_fields_that_the_reference_shows():
    (shown,) = map(json.loads, fenced(ROOT / "docs/reference/kubectl.md", "json"))
    document = Worker(small(), replace(named("db", guaranteed("4", name="main")), uid=shown["uid"])).pod("db")
    assert shown.items() <= json.loads(document["metadata"]["annotations"][STATUS_ANNOTATION]).items()
