"""Tests that decoding pods with the template cache equals decoding each pod individually."""

from typing import Any

import pytest

from pinfold.model.queue import QUEUE_LABEL
from pinfold.parts.queues.formats.queue_pods import QueuePods, as_stored
from pinfold.parts.queues.rules.workloads import slim
from pinfold.pods.formats.pods import PodError, decode_pod

RESIZED = {"name": "main", "resources": {"requests": {"cpu": "3"}}, "allocatedResources": {"cpu": "3"}, "ready": True}
PLACED = [{"type": "PodScheduled", "status": "True"}, {"type": "Ready", "status": "True", "message": "x"}]

PENDING = {"type": "PodResizePending", "status": "True", "reason": "Infeasible", "observedGeneration": 3}


def pod(name: str, spec: Any = (), status: Any = (), **metadata: Any) -> dict[str, Any]:
    container = {"name": "main", "image": "example", "resources": {"requests": {"cpu": "2"}}, "env": [{"name": name}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "t", "uid": f"u-{name}", **metadata},
        "spec": {"schedulerName": "kai-scheduler", "nodeName": "n1", "containers": [container], **dict(spec)},
        "status": {"phase": "Running", "conditions": PLACED, **dict(status)},
    }


PODS = [
    pod("plain"),
    pod("twin", creationTimestamp="2026-01-01T00:00:00Z", labels={QUEUE_LABEL: "a", "app": "x"}),
    pod("waits", {"nodeName": None, "schedulingGates": [{"name": "example.com/wait"}]}, {"phase": "Pending"}),
    pod("unplaced-condition", status={"conditions": []}),
    pod("resized", status={"containerStatuses": [RESIZED]}, generation=3),
    pod("infeasible", status={"containerStatuses": [RESIZED], "conditions": [*PLACED, PENDING]}, generation=4),
    pod("limits", {"containers": [{"name": "main", "resources": {"limits": {"cpu": "4"}}}], "overhead": {"cpu": "1"}}),
    pod("shared", annotations={"gpu-fraction": "0.5", "pod-group-name": "job", "note": "y" * 5000}),
    pod("leaving", {"priority": 75, "priorityClassName": "p"}, deletionTimestamp="2026-01-01T00:00:00Z"),
    pod(
        "init",
        {"initContainers": [{"name": "side", "restartPolicy": "Always", "resources": {"requests": {"cpu": "1"}}}]},
    ),
    {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "manifest"}, "spec": {"containers": [{"name": "main"}]}},
]


def test_cached_decoding_matches_individual_decoding() -> None:
    pods = QueuePods()
    for document in PODS * 2:
        assert slim(pods.read(document), {}) == slim(as_stored(decode_pod(document)), {}), document["metadata"]["name"]


@pytest.mark.parametrize(
    ("document", "path"),
    [
        pytest.param(pod("Upper"), "metadata.name", id="name"),
        pytest.param(pod("a", labels={"x": 1}), "metadata.labels[x]", id="label"),
        pytest.param(
            pod("a", {"containers": [{"name": "main", "resources": 3}]}), "spec.containers[0].resources", id="sizes"
        ),
        pytest.param(pod("a", {"priority": "high"}), "spec.priority", id="priority"),
        pytest.param(pod("a", status={"conditions": 3}), "status.conditions", id="conditions"),
    ],
)
def test_decode_error_names_the_pod_and_field(document: dict[str, Any], path: str) -> None:
    with pytest.raises(PodError) as caught:
        QueuePods().read(document)
    assert (caught.value.pod, caught.value.path) == (f"t/{document['metadata']['name']}", path)
