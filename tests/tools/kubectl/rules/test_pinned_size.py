"""A pod counts as pinned only if the agent has verified its running containers at its present size.

`reason` also asks the function that the reference gives to other programs, so every case checks both.
"""

import json
from copy import deepcopy
from dataclasses import replace

import pytest

from pinfold.enforcement.rules.verification import APPLIED, UNCHECKED, NodeVerification
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import STATUS_ANNOTATION, CheckedPod
from pinfold.pods.formats.pods import decode_pod, encode_pod
from pinfold.tools.kubectl.rules.pinned_size import KUBELET_ANSWER_SECONDS, Obstacle, find_obstacle
from tests.docs.pages import ROOT, fenced
from tests.harness.nodes import named
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.occupancy.cluster.agents import Worker, list_container_ids, small
from tests.parts.scheduler.rules.recipe import is_pinned

SIDECAR = guaranteed("100m", "128Mi", "exporter")
POD_LEVEL = {"topology_scope": "pod", "feature_gates": {"PodLevelResourceManagers": True}}


def db(cpus, memory="4Gi"):
    pod = named("db", init("cpu=1 memory=1Gi", "cpu=1 memory=1Gi"), guaranteed(cpus, memory), SIDECAR)
    return replace(pod, generation=1)


def whole_pod(cpus, memory="4Gi", own="1"):
    size = f"cpu={cpus} memory={memory}"
    return replace(named("db", guaranteed(own), app(name="helper")), resources=sized(size, size), generation=1)


def reason(document, *, needs_cpus=True):
    obstacle = find_obstacle(decode_pod(document), needs_cpus=needs_cpus)
    if needs_cpus:
        assert is_pinned(document) == (obstacle is None)
    return obstacle.reason if obstacle else ""


def patched(document, after, *, times=1, is_observed=True):
    """Return the document with the spec of `after`, and the annotation from before."""
    generation = document["metadata"]["generation"] + times
    changed = deepcopy(document) | {"spec": encode_pod(after)["spec"]}
    changed["metadata"]["generation"] = generation
    if is_observed:
        changed["status"]["observedGeneration"] = generation
    return changed


def find_status(document, name):
    statuses = document["status"].get("initContainerStatuses", []) + document["status"]["containerStatuses"]
    return next(each for each in statuses if each["name"] == name)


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
    assert reason(patched(node.running_pod("db"), after)).startswith("the agent has not reported the new size")
    node.run(replace(after, generation=2))
    assert reason(node.running_pod("db")) == ""


@pytest.mark.parametrize("kubernetes", ["1.33", "1.34"])
@pytest.mark.parametrize(("after", "times"), [(db("2", "5Gi"), 1), (db("2"), 2)], ids=["memory", "there and back"])
def test_resize_that_changes_no_allocation_must_be_verified_too(kubernetes, after, times):
    """The runtime restores the container's quota in each update."""
    node = Worker(small(memory_policy="None"), db("2"))
    stale = patched(node.running_pod("db"), after, times=times)
    node.run(replace(after, generation=1 + times))
    verified = node.running_pod("db")
    if kubernetes == "1.33":
        del stale["status"]["observedGeneration"], verified["status"]["observedGeneration"]
    assert reason(stale) == "the agent has not verified the pod since its last change"
    assert reason(verified) == ""


def test_status_from_before_the_last_patch_is_no_success():
    document = patched(Worker(small(), db("2")).running_pod("db"), db("2"), times=2, is_observed=False)
    assert reason(document) == "the kubelet has not reported on the last change of the pod"


@pytest.mark.parametrize("name", ["app", "exporter", "proxy"])
def test_container_that_has_restarted_must_be_verified_again(name):
    proxy = sidecar("cpu=1 memory=1Gi", "cpu=1 memory=1Gi", "proxy")
    pod = replace(db("2"), containers=(proxy, guaranteed("2"), SIDECAR))
    document = Worker(small(memory_policy="None"), pod).running_pod("db")
    assert reason(document) == ""
    find_status(document, name)["containerID"] = f"containerd://{'0' * 64}"
    assert reason(document) == f"the agent has not verified container {name} since its last start"


@pytest.mark.parametrize("state", [{"waiting": {"reason": "CrashLoopBackOff"}}, {"terminated": {"exitCode": 1}}])
@pytest.mark.parametrize(("name", "expected"), [("app", "container app is not running"), ("exporter", "")])
def test_pinned_container_in_a_crash_loop_is_no_success(state, name, expected):
    document = Worker(small(memory_policy="None"), db("2")).running_pod("db")
    find_status(document, name)["state"] = state
    assert reason(document) == expected


def test_crash_that_the_agent_has_reported_names_the_container_and_not_a_pending_pod():
    node = Worker(small(memory_policy="None"), db("2"))
    node.show(verification=NodeVerification({"db": {"exporter": APPLIED}}))
    document = node.running_pod("db")
    assert json.loads(document["metadata"]["annotations"][STATUS_ANNOTATION])["state"] == "Pending"
    assert reason(document) == "the agent has not verified a running container of the pod"
    find_status(document, "app")["state"] = {"waiting": {"reason": "CrashLoopBackOff"}}
    assert reason(document) == "container app is not running"


@pytest.mark.parametrize(
    ("ready_reason", "containers_ready", "is_outdated"),
    [("", "True", True), ("ReadinessGatesNotReady", "True", False), ("ContainersNotReady", "False", False)],
)
def test_status_is_not_believed_while_the_node_is_down(ready_reason, containers_ready, is_outdated):
    document = Worker(small(), db("2")).running_pod("db")
    document["status"]["conditions"] = [
        {"type": "Ready", "status": "False", "reason": ready_reason},
        {"type": "ContainersReady", "status": containers_ready},
    ]
    assert reason(document) == "the pod's node is not ready, so the pod's status may be outdated" * is_outdated


def test_terminating_and_finished_pods_fail_at_once_unless_a_selector_has_chosen_them():
    terminating, finished = (Worker(small(), db("2")).running_pod("db") for _ in range(2))
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    finished["status"]["phase"], find_status(finished, "app")["state"] = "Failed", {"terminated": {"exitCode": 1}}
    assert (reason(terminating), reason(finished)) == ("the pod is terminating", "the pod has finished")
    obstacles = {
        "old": find_obstacle(decode_pod(terminating), needs_cpus=True),
        "done": find_obstacle(decode_pod(finished), needs_cpus=True),
    }
    assert [each.patience_seconds for each in obstacles.values()] == [0, 0]
    assert find_obstacle(decode_pod(terminating), needs_cpus=True, may_be_replaced=True) == Obstacle(
        "the pod is terminating"
    )


@pytest.mark.parametrize(
    ("status_generation", "condition_generation", "patience_seconds"),
    [
        pytest.param(3, 3, 0, id="about the last patch"),
        pytest.param(2, 2, float("inf"), id="the kubelet has not seen the last patch"),
        pytest.param(3, 2, KUBELET_ANSWER_SECONDS, id="it has not decided on it"),
        pytest.param(None, None, KUBELET_ANSWER_SECONDS, id="1.33"),
    ],
)
def test_infeasible_resize_is_final_only_for_the_last_patch(status_generation, condition_generation, patience_seconds):
    document = patched(Worker(small(), db("2")).running_pod("db"), db("100"), times=2)
    pending = {"type": "PodResizePending", "status": "True", "reason": "Infeasible"}
    document["status"]["conditions"].append(pending | {"observedGeneration": condition_generation})
    document["status"]["observedGeneration"] = status_generation
    find_status(document, "app")["allocatedResources"] = {"cpu": "2", "memory": "4Gi"}
    assert reason(document)
    assert find_obstacle(decode_pod(document), needs_cpus=True).patience_seconds == patience_seconds


def test_annotation_of_an_earlier_release_is_no_success():
    text = json.loads((ROOT / "fixtures/stored-0.4.0/kubernetes/pod-annotations.json").read_text())[STATUS_ANNOTATION]
    (container,) = json.loads(text)["containers"]
    pod = named("train", guaranteed(str(len(CPUSet.parse(container["cpus"]))), name=container["name"]))
    document = Worker(small(), pod).running_pod("train")
    document["metadata"]["annotations"] = {STATUS_ANNOTATION: text}
    assert reason(document).startswith("the agent has not")


@pytest.mark.parametrize("after", [db("4"), db("2", "70Gi")], ids=["CPUs", "memory"])
def test_size_that_does_not_fit_is_not_pinned(after):
    node = Worker(small(), db("2"), named("other", guaranteed("4")))
    node.run(after)
    assert reason(node.running_pod("db")).startswith("the pod is Degraded: the kubelet resized the pod")


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        pytest.param('"db"', '"old"', "no agent has reported the pod", id="copied"),
        pytest.param('"schema":2', '"schema":3', "3 is not supported; upgrade the plugin", id="newer"),
        pytest.param('"verified"', '"other"', "is it running, and as new as this plugin?", id="not verified"),
    ],
)
def test_annotation_that_says_nothing_about_the_pod_is_no_success(old, new, expected):
    document = Worker(small(), db("2")).running_pod("db")
    annotations = document["metadata"]["annotations"]
    annotations[STATUS_ANNOTATION] = annotations[STATUS_ANNOTATION].replace(old, new)
    assert reason(document).endswith(expected)
    annotations.clear()
    assert reason(document) == "no agent has reported the pod"


@pytest.mark.parametrize("allocated", ["4Gi", "5Gi"], ids=["not accepted", "not applied"])
def test_resize_of_unpinned_memory_must_be_applied_by_the_kubelet(allocated):
    document = patched(Worker(small(memory_policy="None"), db("2")).running_pod("db"), db("2", "5Gi"))
    old = {"cpu": "2", "memory": "4Gi"}
    status = {"allocatedResources": old | {"memory": allocated}, "resources": {"requests": old, "limits": old}}
    find_status(document, "app").update(status)
    assert reason(document).startswith("the kubelet has not applied the resize")


def test_fraction_of_a_cpu_fails_at_once_unless_only_memory_must_be_pinned():
    document = Worker(small(), db("2500m")).running_pod("db")
    assert reason(document).startswith("the pod requests no exclusive CPUs")
    assert find_obstacle(decode_pod(document), needs_cpus=True).patience_seconds == 0
    assert reason(document, needs_cpus=False) == ""
    unpinned = Worker(small(memory_policy="None"), db("2")).running_pod("db")
    assert reason(unpinned, needs_cpus=False) == "the pod has no pinned memory on its node"
    burstable = Worker(small(), named("db", app("memory=1Gi"))).running_pod("db")
    expected = Obstacle("the pod requests no pinned memory: QoS class Burstable", 0)
    assert find_obstacle(decode_pod(burstable), needs_cpus=False) == expected


@pytest.mark.parametrize(("config", "build"), [({}, db), (POD_LEVEL, whole_pod)], ids=["containers", "pod level"])
def test_memory_is_waited_for_on_a_node_that_pins_no_cpus(config, build):
    node = Worker(small(cpu_policy="none", **config), build("2"))
    document = node.running_pod("db")
    assert reason(document).startswith("the pod is NotPinned")
    assert reason(document, needs_cpus=False) == ""
    assert reason(patched(document, build("2", "5Gi")), needs_cpus=False)

    checked = {"db": CheckedPod(1, list_container_ids(build("2")))}
    node.show(verification=NodeVerification({"db": {"app": UNCHECKED, "exporter": APPLIED}}, checked=checked))
    assert reason(node.running_pod("db"), needs_cpus=False)
    node.run(replace(build("2", "200Gi"), generation=2))
    assert reason(node.running_pod("db"), needs_cpus=False)


def test_agent_publishes_the_fields_that_the_reference_shows():
    page = ROOT / "docs/reference/commands.md"
    section = page.read_text().partition("\n### The status of a pod\n")[2].partition("\n#")[0]
    (shown,) = (json.loads(block) for block in fenced(page, "json") if block in section)
    pod = replace(named("db", guaranteed("4", name="main")), uid=shown["uid"], generation=3)
    document = Worker(small(), pod).pod("db")
    assert shown.items() <= json.loads(document["metadata"]["annotations"][STATUS_ANNOTATION]).items()
