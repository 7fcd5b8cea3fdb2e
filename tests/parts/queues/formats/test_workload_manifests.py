from typing import Any

import pytest

from pinfold.parts.queues.formats.queue_objects import decode_objects
from pinfold.parts.queues.simulator.completion import completed
from pinfold.parts.queues.simulator.shards import Part


def workload(kind: str, api: str, metadata: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    container = {"name": "main", "resources": {"limits": {"nvidia.com/gpu": "1"}}}
    template = {
        "metadata": {"labels": {"kai.scheduler/queue": "q"}},
        "spec": {"schedulerName": "kai-scheduler", "containers": [container]},
    }
    return {
        "apiVersion": api,
        "kind": kind,
        "metadata": {"name": "w", "namespace": "t", **(metadata or {})},
        "spec": {"template": template, **spec},
    }


@pytest.mark.parametrize(
    ("document", "pods"),
    [
        (workload("Job", "batch/v1"), 1),
        (workload("Job", "batch/v1", parallelism=3, completions=2), 2),
        (workload("StatefulSet", "apps/v1", replicas=4), 4),
        (workload("Deployment", "apps/v1", replicas=0), 0),
        (workload("Job", "batch/v1", {"uid": "exported from a cluster with its pods"}, parallelism=3), 0),
    ],
)
def test_workload_manifest_expands_to_pending_pods(document: dict[str, Any], pods: int) -> None:
    found = decode_objects([document])
    assert found.problems == ()
    assert [pod.namespaced_name for pod in found.pods] == [f"t/w-{number}" for number in range(pods)]
    for pod in found.pods:
        assert (pod.status.phase, pod.annotations["pod-group-name"], pod.labels["kai.scheduler/queue"]) == (
            "Pending",
            "w",
            "q",
        )
        assert pod.containers[0].resources.requests["nvidia.com/gpu"].value() == 1


def test_job_is_not_expanded_when_job_pods_are_already_listed() -> None:
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "w-x7k2p", "namespace": "t"},
        "spec": {"containers": []},
    }
    assert [each.name for each in decode_objects([workload("Job", "batch/v1"), pod]).pods] == ["w-x7k2p"]


def test_workload_labels_override_pod_template_labels() -> None:
    labels = {"kai.scheduler/queue": "other", "app": "x"}
    objects = decode_objects([workload("Deployment", "apps/v1", {"labels": labels})])
    assert [pod.labels for pod in objects.pods] == [{"kai.scheduler/queue": "other"}]
    (group,) = completed(objects, Part()).pod_groups
    assert (group.queue, group.priority_class) == ("other", "inference")


def test_invalid_field_error_names_the_path() -> None:
    (problem,) = decode_objects([workload("Job", "batch/v1", parallelism="two")]).problems
    assert "Job w: spec.parallelism" in str(problem)


def test_reports_workload_of_unsupported_kind() -> None:
    job = workload("PyTorchJob", "kubeflow.org/v1")
    job["spec"] = {"pytorchReplicaSpecs": {"Worker": {"replicas": 2, "template": job["spec"]["template"]}}}
    (gap,) = decode_objects([job]).gaps
    assert gap.startswith("the pods of PyTorchJob w cannot be derived from its manifest")
    job["metadata"]["uid"] = "from a cluster"
    assert decode_objects([job]).gaps == ()
