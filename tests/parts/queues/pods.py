"""Builds the pods of the queue tests."""

from collections.abc import Mapping

from pinfold.model.pod import Pod
from pinfold.pods.formats.pods import decode_pod

Sizes = Mapping[str, str]


def pod(
    *sizes: Sizes,
    actual: tuple[Sizes, ...] = (),
    reason: str = "",
    phase: str = "Running",
    pod_level: Sizes | None = None,
    pod_level_actual: Sizes | None = None,
    group: str = "pg",
    scheduler: str = "kai-scheduler",
) -> Pod:
    """Build a pod with containers c0, c1, ... that have these requests.

    actual: the requests in the container statuses.
    """
    conditions = [{"type": "PodResizePending", "reason": reason}] if reason else []
    statuses = [
        {"name": f"c{i}", "resources": {"requests": each}, "allocatedResources": each} for i, each in enumerate(actual)
    ]
    status: dict[str, object] = {"phase": phase, "conditions": conditions, "containerStatuses": statuses}
    if pod_level_actual is not None:
        status["resources"] = {"requests": pod_level_actual}
    spec: dict[str, object] = {
        "schedulerName": scheduler,
        "containers": [{"name": f"c{i}", "resources": {"requests": each}} for i, each in enumerate(sizes)],
    }
    if pod_level is not None:
        spec["resources"] = {"requests": pod_level}
    metadata = {"name": "web", "namespace": "prod", "annotations": {"pod-group-name": group}}
    return decode_pod({"metadata": metadata, "spec": spec, "status": status})
