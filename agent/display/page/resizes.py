"""Renders the active resizes of the status page, with their old and new sizes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from agent.display.page.html_text import safe
from agent.display.page.parts import format_pod_name, render_hint, render_search_attributes
from agent.formats.status_types import PodEntry
from agent.model.byte_sizes import format_compared_bytes
from agent.model.pod import Pod, ResourceRequirements, is_memory
from agent.model.quantity import Quantity
from agent.model.state import PodRecord
from agent.model.verdicts import format_cause

_UNSET = ResourceRequirements()
_WHOLE_POD = "(pod)"


def render_resizes(pods: Sequence[PodEntry], records: Mapping[str, PodRecord]) -> str:
    """Render the section on pending and in-progress resizes, or "" if there are none.

    pods: the pods of the status.
    records: their records by UID, which have the sizes.
    """
    items = [_render_resize(pod, records.get(pod["uid"])) for pod in pods if pod["resize"] != "none"]
    return f"<section><h2>Active resizes ({len(items)})</h2>{''.join(items)}</section>" if items else ""


def _render_resize(pod: PodEntry, record: PodRecord | None) -> str:
    lines = ["" if record is None else "; ".join(_describe_changes(record)), pod["resizeMessage"]]
    paragraphs = "".join(f'<p class="wrap">{safe(format_cause(line))}</p>' for line in lines if line)
    paragraphs += render_hint(pod["resizeHint"])
    return (
        f'<div class="refusal" {render_search_attributes(pod)}><h3 class="wrap">{safe(format_pod_name(pod))} '
        f'<span class="pill warn">{safe(pod["resize"])}</span></h3>{paragraphs}</div>'
    )


def _describe_changes(record: PodRecord) -> Iterator[str]:
    """Yield each changing container with its actual, allocated and desired sizes, as in "main: cpu 4 → 8"."""
    versions = [_sizes_by_container(each) for each in (record.resize.actual, record.pod, record.resize.desired) if each]
    for container in versions[-1]:
        sizes = [each.get(container, _UNSET) for each in versions]
        changes = []
        for resource in sorted({name for each in sizes for name in (*each.requests, *each.limits)}):
            requests = _format_steps(resource, [each.requests.get(resource) for each in sizes])
            limits = _format_steps(resource, [each.limits.get(resource) for each in sizes])
            steps = {"": requests} if requests == limits else {" request": requests, " limit": limits}
            changes += [f"{resource}{kind} {text}" for kind, text in steps.items() if text]
        if changes:
            yield f"{container}: {', '.join(changes)}"


def _sizes_by_container(pod: Pod) -> Mapping[str, ResourceRequirements]:
    return {_WHOLE_POD: pod.resources or _UNSET} | {each.name: each.resources for each in pod.containers}


def _format_steps(resource: str, amounts: Sequence[Quantity | None]) -> str:
    """Format successive amounts without repetitions. The result is "" if they are all equal."""
    steps = [each for index, each in enumerate(amounts) if index == 0 or each != amounts[index - 1]]
    known = [each for each in steps if each is not None]
    texts = iter(format_compared_bytes([each.value() for each in known]) if is_memory(resource) else map(str, known))
    return " → ".join("none" if each is None else next(texts) for each in steps) if len(steps) > 1 else ""
