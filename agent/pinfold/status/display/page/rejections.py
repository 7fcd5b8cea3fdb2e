"""Renders the rejected pods of the status page in a few lines each, so that the CPU map stays in view."""

from pinfold.model.status_keys import RejectedPodEntry, Status
from pinfold.model.text.verdicts import format_cause
from pinfold.status.display.page.elements import (
    format_pod_name,
    render_explain_link,
    render_hint,
    render_keywords,
    truncate_message,
)
from pinfold.support.display.html_text import safe

_EXPANDED_REJECTIONS = 3  # further pods are collapsed


def render_rejections(status: Status) -> str:
    """Render the section on rejected pods, or "" if there are none."""
    if not (items := [_render_rejection(each) for each in status["refused"]]):
        return ""
    content = "".join(items[:_EXPANDED_REJECTIONS])
    if more := items[_EXPANDED_REJECTIONS:]:
        content += f'<details id="more-rejections"><summary>{len(more)} more</summary>{"".join(more)}</details>'
    note = '<span class="soft note">Retried automatically when resources are released.</span>'
    return f'<section class="trouble"><h2>Rejected pods ({len(items)}) {note}</h2>{content}</section>'


def _render_rejection(rejection: RejectedPodEntry) -> str:
    message = f'<p class="wrap">{safe(truncate_message(format_cause(rejection["message"])))}</p>'
    content = message + render_hint(rejection["hint"])
    phase = ""  # only an admitted pod has one
    return (
        f'<div class="refusal" {render_keywords(rejection, [rejection["qos"], phase, "rejected"])}>'
        f'<h3 class="wrap">{safe(format_pod_name(rejection))} <span class="pill bad">{safe(rejection["reason"])}</span> '
        f'<span class="note">{render_explain_link(rejection, "Full explanation")}</span></h3>{content}</div>'
    )
