"""Tests for decoding a kubelet's pods: their allocated resources and running containers."""

import json
from pathlib import Path
from typing import Any

import pytest

from pinfold.model.state import PodRecord, Resize, ResizeState
from pinfold.pods.formats.node_pods import container_id, decode_node_pod
from pinfold.pods.formats.protobuf_pods import decode_pod_message
from pinfold.policies.resize.state import conditions as resize_conditions
from pinfold.policies.resize.state import effective_requests
from tests.harness.pods import spelt
from tests.harness.shared import SHARED
from tests.pods.sources.pods_service import pod_bytes

ID = "ab" * 32


def pod(
    spec: dict[str, Any], allocated: dict[str, str] | None = None, limits: dict[str, str] | None = None
) -> dict[str, Any]:
    status: dict[str, Any] = {"name": "app", "containerID": f"containerd://{ID}", "state": {"running": {}}}
    if allocated is not None:
        status["allocatedResources"] = allocated
    if limits is not None:
        status["resources"] = {"limits": limits}
    return {
        "metadata": {"name": "web", "uid": "u-1", "annotations": {}},
        "spec": {"containers": [{"name": "app", "resources": spec}]},
        "status": {"phase": "Running", "containerStatuses": [status]},
    }


TWO = {"requests": {"cpu": "2"}, "limits": {"cpu": "2"}}


@pytest.mark.parametrize(
    ("obj", "expected"),
    [
        pytest.param(pod(TWO), "cpu=2/cpu=2", id="a kubelet without in-place resize"),
        pytest.param(pod(TWO, {"cpu": "2"}), "cpu=2/cpu=2", id="accepted"),
        pytest.param(pod(TWO, {"cpu": "2000m"}), "cpu=2/cpu=2", id="accepted, spelt otherwise"),
        pytest.param(pod(TWO, {"cpu": "1"}, {"cpu": "1"}), "cpu=1/cpu=1", id="the resize waits"),
        pytest.param(pod(TWO, {"cpu": "1"}), "cpu=1/cpu=2", id="pending resize without reported limits"),
        pytest.param(pod(TWO, {"memory": "1Gi"}), "cpu=2/cpu=2", id="of another resource"),
    ],
)
def test_uses_resources_allocated_by_kubelet(obj: dict[str, Any], expected: str) -> None:
    (container,) = decode_node_pod(obj).pod.containers
    assert f"{spelt(container.resources.requests)}/{spelt(container.resources.limits)}" == expected


@pytest.mark.parametrize(
    ("resource", "policy", "actual", "expected"),
    [
        ("memory", "RestartContainer", {"cpu": "2", "memory": "2Gi"}, True),
        ("cpu", "RestartContainer", {"cpu": "1", "memory": "2Gi"}, True),
        ("cpu", "RestartContainer", {"cpu": "2", "memory": "2Gi"}, False),
        ("memory", "RestartContainer", {"cpu": "2", "memory": "1Gi"}, False),
        ("memory", "NotRequired", {"cpu": "2", "memory": "2Gi"}, False),
    ],
)
def test_restart_is_awaited_until_the_resource_with_that_policy_has_its_size(
    resource: str, policy: str, actual: dict[str, str], expected: bool
) -> None:
    size = {"cpu": "2", "memory": "1Gi"}
    obj = pod({"requests": size, "limits": size}, size, actual)
    obj["spec"]["containers"][0]["resizePolicy"] = [{"resourceName": resource, "restartPolicy": policy}]
    for sent in (obj, decode_pod_message(pod_bytes(obj))):
        assert decode_node_pod(sent).awaits_restart is expected


def test_uses_pod_level_resources_allocated_by_kubelet() -> None:
    obj = pod(TWO)
    obj["spec"]["resources"] = {"requests": {"cpu": "4"}, "limits": {"cpu": "4"}}
    obj["status"] |= {"allocatedResources": {"cpu": "3"}, "resources": {"limits": {"cpu": "3"}}}
    resources = decode_node_pod(obj).pod.resources
    assert resources is not None
    assert (spelt(resources.requests), spelt(resources.limits)) == ("cpu=3", "cpu=3")


def test_overhead_is_excluded_from_decoded_pod_level_requests() -> None:
    """The kubelet reports the pod's total request, including overhead (kubelet_pods.go)."""
    obj = pod(TWO)
    own = {"requests": {"cpu": "4"}, "limits": {"cpu": "4"}}
    obj["spec"] |= {"resources": own, "overhead": {"cpu": "250m"}}
    obj["status"] |= {"allocatedResources": {"cpu": "4250m"}, "resources": own}
    found = decode_node_pod(obj)
    assert found.pod.resources is not None
    assert spelt(found.pod.resources.requests) == "cpu=4"
    assert found.resize == Resize()


@pytest.mark.parametrize("spec", [{}, {"resources": TWO}], ids=["container", "pod-level"])
def test_outdated_cpu_limit_in_the_status_of_a_pod_is_not_a_resize(spec: dict[str, Any]) -> None:
    obj = pod(TWO, {"cpu": "2"}, {"cpu": "2"})
    obj["spec"] |= spec
    obj["status"] |= {"allocatedResources": {"cpu": "2"}, "resources": TWO}
    current = decode_node_pod(obj)
    obj["status"]["resources"] = TWO | {"limits": {"cpu": "6"}}
    assert decode_node_pod(obj) == current
    assert current.resize == Resize()


def condition(kind: str, reason: str, message: str = "") -> dict[str, str]:
    return {"type": kind, "status": "True", "reason": reason, "message": message}


@pytest.mark.parametrize(
    ("allocated", "in_force", "conditions", "state", "sizes"),
    [
        pytest.param("2", "2", [], ResizeState.NONE, "- -", id="done"),
        pytest.param("1", "1", [], ResizeState.PENDING, "2 -", id="not answered yet"),
        pytest.param("1", "1", [("PodResizePending", "Deferred")], ResizeState.DEFERRED, "2 -", id="deferred"),
        pytest.param("1", "1", [("PodResizePending", "Infeasible")], ResizeState.INFEASIBLE, "2 -", id="infeasible"),
        pytest.param("2", "1", [], ResizeState.IN_PROGRESS, "- 1", id="accepted"),
        pytest.param(
            "2", "4", [("PodResizeInProgress", "Error", "no")], ResizeState.ERROR, "- 4", id="rejected by the kernel"
        ),
        pytest.param("2", "2", [("PodResizeInProgress", "")], ResizeState.IN_PROGRESS, "- 2", id="of something else"),
        pytest.param(
            "1",
            "4",
            [("PodResizePending", "Deferred"), ("PodResizeInProgress", "")],
            ResizeState.DEFERRED,
            "2 4",
            id="two",
        ),
    ],
)
def test_reports_desired_and_actual_resources_if_they_differ(
    allocated: str, in_force: str, conditions: list[tuple[str, str]], state: ResizeState, sizes: str
) -> None:
    obj = pod(TWO, {"cpu": allocated})
    amounts = {"cpu": in_force}
    obj["status"]["containerStatuses"][0]["resources"] = {"requests": amounts, "limits": amounts}
    obj["status"]["conditions"] = [condition(*each) for each in conditions]
    resize = decode_node_pod(obj).resize
    assert resize.state is state
    found = [
        "-" if each is None else str(each.containers[0].resources.requests["cpu"])
        for each in (resize.desired, resize.actual)
    ]
    assert " ".join(found) == sizes


@pytest.mark.shared
def test_decodes_real_kubelet_pod_with_two_active_resizes(shared_dir: Path) -> None:
    """The cpu resize from 100m to 1300m is pending. The memory resize from 64Mi to 16Mi cannot be applied."""
    sample = shared_dir / "samples/kubelet/beside-none-policy/resize-deferred-and-shrink-refused.json"
    found = decode_node_pod(json.loads(sample.read_text()))
    record = PodRecord(found.pod, resize=found.resize)
    assert spelt(found.pod.containers[0].resources.requests) == "cpu=100m memory=16Mi"
    assert spelt(effective_requests(record)) == "cpu=1300m memory=64Mi"
    assert [each.reason for each in resize_conditions(found.resize)] == ["Deferred", "Error"]


def test_drops_status_and_last_applied_annotation() -> None:
    obj = pod(TWO)
    obj["metadata"]["annotations"] = {"kubectl.kubernetes.io/last-applied-configuration": "{}", "mine": "kept"}
    found = decode_node_pod(obj)
    assert found.pod.annotations == {"mine": "kept"}
    assert not found.pod.status.container_statuses
    assert (found.instances, found.running, found.terminal) == ({ID: "app"}, "app", False)


def test_reports_name_of_last_running_container() -> None:
    obj = pod(TWO)
    obj["spec"]["initContainers"] = [{"name": "one"}, {"name": "side", "restartPolicy": "Always"}]
    obj["status"]["containerStatuses"][0]["state"] = {"waiting": {}}
    obj["status"]["initContainerStatuses"] = [
        {"name": "one", "state": {"terminated": {"exitCode": 0}}},
        {"name": "side", "state": {"running": {}}},
    ]
    assert decode_node_pod(obj).running == "side"


@pytest.mark.parametrize(
    ("owners", "controller"),
    [
        pytest.param([{"kind": "ReplicaSet", "controller": True}], "ReplicaSet", id="its controller"),
        pytest.param([{"kind": "A"}, {"kind": "Job", "controller": True}], "Job", id="one of several owners"),
        pytest.param([{"kind": "A"}, {"kind": "B", "controller": False}], "", id="no owner is a controller"),
        pytest.param(None, "", id="no owner"),
        pytest.param([7, {"controller": True}, {"kind": 7, "controller": True}], "", id="nonsense"),
        pytest.param("DaemonSet", "", id="no list"),
    ],
)
def test_reports_controller_kind(owners: object, controller: str) -> None:
    obj = pod(TWO)
    obj["metadata"]["ownerReferences"] = owners
    assert decode_node_pod(obj).controller == controller


def test_mirror_pod_uses_static_pod_uid() -> None:
    """A static pod's cgroups are named after its manifest's hash, not after the mirror pod's UID."""
    obj = pod(TWO)
    obj["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "0123456789abcdef" * 2}
    assert decode_node_pod(obj).pod.uid == "0123456789abcdef" * 2
    obj["metadata"]["annotations"] = {"kubernetes.io/config.mirror": "../../etc"}
    assert decode_node_pod(obj).pod.uid == "u-1"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"containerd://{ID}", ID),
        (f"cri-o://{ID}", ID),
        (ID, ""),
        ("containerd://short", ""),
        ("", ""),
        (f"x://{ID}\n", ""),
    ],
)
def test_parses_container_id(text: str, expected: str) -> None:
    assert container_id(text) == expected


@pytest.mark.shared
@pytest.mark.parametrize(
    ("name", "stays"),
    [("deferred", True), ("infeasible", True), ("inprogress", False), ("error", False), ("done", False)],
)
def test_allocation_differs_from_spec_only_for_deferred_or_infeasible_resize(
    shared_dir: Path, name: str, stays: bool
) -> None:
    """The kubelet has accepted every recorded resize except the deferred and infeasible ones."""
    obj = json.loads((SHARED / f"samples/pods/pod-{name}.json").read_text())
    for container, raw in zip(decode_node_pod(obj).pod.containers, obj["spec"]["containers"], strict=True):
        wanted = raw["resources"]["requests"]["cpu"]
        assert (str(container.resources.requests["cpu"]) != wanted) is stays
