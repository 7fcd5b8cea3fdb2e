"""Renders the rejected pods of the status page in a few lines each, so that the CPU map stays in view."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agent.display.page.html_text import safe
from agent.display.page.parts import (
    format_pod_name,
    get_free_amount,
    render_explain_link,
    render_search_attributes,
    truncate_message,
)
from agent.model.byte_sizes import format_bytes
from agent.model.plurals import format_count
from agent.model.verdicts import format_cause
from agent.policy.refusal import TopologyAffinityError

_EXPANDED_REJECTIONS = 3  # further pods are collapsed


def render_rejections(status: Mapping[str, Any]) -> str:
    """Render the section on rejected pods, or "" if there are none."""
    if not (items := [_render_rejection(each, status["numa"]) for each in status["refused"]]):
        return ""
    content = "".join(items[:_EXPANDED_REJECTIONS])
    if more := items[_EXPANDED_REJECTIONS:]:
        content += f'<details id="more-rejections"><summary>{len(more)} more</summary>{"".join(more)}</details>'
    note = '<span class="soft note">Retried automatically when resources are released.</span>'
    return f'<section class="trouble"><h2>Rejected pods ({len(items)}) {note}</h2>{content}</section>'


def _render_rejection(rejection: Mapping[str, Any], numa_nodes: Sequence[Mapping[str, Any]]) -> str:
    requests = [_describe_request(name, amount, numa_nodes) for name, amount in rejection["asked"].items() if amount]
    summary = f'<p class="wrap">Requests {safe(" and ".join(requests))}.</p>' if requests else ""
    message = f'<p class="wrap">{safe(truncate_message(format_cause(rejection["message"])))}</p>'
    hint = f'<p class="wrap"><b>Hint:</b> {safe(truncate_message(rejection["hint"]))}</p>' if rejection["hint"] else ""
    content = message + summary + hint
    if summary and rejection["reason"] == TopologyAffinityError.reason:  # its message lists every NUMA node
        content = f'{summary}{hint}<details id="message-{safe(rejection["uid"])}"><summary>Message</summary>{message}</details>'
    return (
        f'<div class="refusal" {render_search_attributes(rejection, "rejected")}>'
        f'<h3 class="wrap">{safe(format_pod_name(rejection))} <span class="pill bad">{safe(rejection["reason"])}</span> '
        f'<span class="note">{render_explain_link(rejection, "Full explanation")}</span></h3>{content}</div>'
    )


def _describe_request(resource: str, amount: int, numa_nodes: Sequence[Mapping[str, Any]]) -> str:
    """Compare an exclusive request with the free amount, in total and on the NUMA node that has the most."""
    free = [get_free_amount(node, resource) for node in numa_nodes]
    total, most = (str(each) if resource == "cpu" else format_bytes(each) for each in (sum(free), max(free, default=0)))
    requested = format_count(amount, "exclusive CPU") if resource == "cpu" else f"{format_bytes(amount)} of {resource}"
    per_node = f", at most {most} on one NUMA node" if len(free) > 1 and any(free) else ""
    return f"{requested} ({total} free{per_node})"
