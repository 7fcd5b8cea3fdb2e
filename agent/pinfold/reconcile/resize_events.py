"""The messages of the kubelet's resize Events, which include the pod's sizes as JSON (kubelet 1.36)."""

import json
from collections.abc import Iterator, Mapping

from pinfold.model.pod import Container, ContainerKind, Pod, ResourceRequirements
from pinfold.model.state import PodRecord, ResizeState
from pinfold.model.text.verdicts import strip_verdict
from pinfold.policies.pods.requests import SizingOptions, pod_limits, pod_requests
from pinfold.policies.resize.state import same_sizes
from pinfold.reconcile.observation import Decision, DecisionKind

# the Event reason for each state of a pending resize
WAITING: Mapping[ResizeState, str] = frozendict(
    {
        ResizeState.DEFERRED: "ResizeDeferred",
        ResizeState.INFEASIBLE: "ResizeInfeasible",
    }
)

_WAITING_DECISIONS = frozendict(
    {
        ResizeState.DEFERRED: DecisionKind.RESIZE_DEFERRED,
        ResizeState.INFEASIBLE: DecisionKind.RESIZE_INFEASIBLE,
    }
)


def started(pod: Pod, generation: int) -> str:
    """Return the Event message for a resize that has started.

    pod: the pod with its newly allocated resources.
    """
    return f"Pod resize started: {_format_resize_summary(pod, generation)}"


def completed(pod: Pod, generation: int) -> str:
    """Return the Event message for a completed resize."""
    return f"Pod resize completed: {_format_resize_summary(pod, generation)}"


def failed(pod: Pod, generation: int, error: str) -> str:
    """Return the Event message for a resize that could not be applied."""
    return f"Pod resize error: {_format_resize_summary(pod, generation, error)}"


def waits(desired: Pod, generation: int, state: ResizeState, detail: str, error: str) -> str:
    """Return the Event message for a deferred or infeasible resize.

    detail: the reason why a deferred resize does not fit, such as `OutOfcpu`.
    """
    word = "Infeasible" if state is ResizeState.INFEASIBLE else detail
    return f"Pod resize {word}: {_format_resize_summary(desired, generation, strip_verdict(error))}"


def _format_resize_summary(pod: Pod, generation: int, error: str = "") -> str:
    summary: dict[str, object] = {}
    if pod.resources is not None:
        summary["resources"] = _encode_resources(pod.resources)
    init = [each for each in pod.containers if each.kind is ContainerKind.SIDECAR]
    apps = [each for each in pod.containers if each.kind is ContainerKind.APP]
    if init:
        summary["initContainers"] = [_encode_container(each) for each in init]
    if apps:
        summary["containers"] = [_encode_container(each) for each in apps]
    summary["generation"] = generation
    if error:
        summary["error"] = error
    return json.dumps(summary, separators=(",", ":"), ensure_ascii=False)


def _encode_container(container: Container) -> dict[str, object]:
    return {"name": container.name, "resources": _encode_resources(container.resources)}


def _encode_resources(resources: ResourceRequirements) -> dict[str, dict[str, str]]:
    lists = {"limits": resources.limits, "requests": resources.requests}
    return {
        key: {name: str(amount) for name, amount in sorted(amounts.items())}
        for key, amounts in lists.items()
        if amounts
    }


def describe_size_changes(before: Pod, after: Pod) -> dict[str, str]:
    """Return the log fields for the pod's changed totals, such as {"cpu": "6->15"}. A limit that changes alike is omitted."""
    fields: dict[str, str] = {}
    for suffix, add_up in (("", pod_requests), ("_limit", pod_limits)):
        old, new = add_up(before, SizingOptions()), add_up(after, SizingOptions())
        for resource in ("cpu", "memory"):
            change = f"{old.get(resource, 'none')}->{new.get(resource, 'none')}"
            if old.get(resource) != new.get(resource) and change != fields.get(resource):
                fields[resource + suffix] = change
    return fields


def resize_decisions(before: PodRecord, after: PodRecord) -> Iterator[Decision]:
    """Yield the resize decisions that a kubelet made between two versions of a pod's record."""
    was, now, pod = before.resize, after.resize, after.pod
    wanted = now.desired or pod
    if now.generation != was.generation:
        if now.desired is None and was.desired is not None and same_sizes(pod, before.pod):
            text = "the spec matches the allocated resources again"
            yield Decision(DecisionKind.RESIZE_WITHDRAWN, pod, message=text)
        else:
            yield Decision(DecisionKind.RESIZE_REQUESTED, wanted, before=before.pod)
    if now.state in WAITING and (now.state is not was.state or now.generation != was.generation):
        event = _WAITING_DECISIONS[now.state]
        text = waits(wanted, now.generation, now.state, "deferred", now.message)
        yield Decision(event, wanted, message=text, before=pod, cause=now.message)
    if not same_sizes(pod, before.pod):
        yield Decision(DecisionKind.RESIZE_STARTED, pod, message=started(pod, now.generation), before=before.pod)
    if now.actual is not None and now.error and not was.error:
        text = failed(pod, now.generation, now.error)
        yield Decision(DecisionKind.RESIZE_ERROR, pod, message=text, before=now.actual, cause=now.error)
    if now.actual is None and (was.actual is not None or not same_sizes(pod, before.pod)):
        text = completed(pod, now.generation)
        yield Decision(DecisionKind.RESIZE_COMPLETED, pod, message=text, before=was.actual or before.pod)
