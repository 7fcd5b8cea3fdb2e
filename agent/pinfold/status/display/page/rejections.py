"""Renders the rejected pods of the status page in a few lines each, so that the CPU map stays in view."""

from string.templatelib import Template

from pinfold.model.status_keys import RejectedPodEntry, Status
from pinfold.model.text.verdicts import format_cause
from pinfold.status.display.page.elements import (
    format_pod_name,
    render_explain_link,
    render_hint,
    render_keywords,
    truncate_message,
)

_EXPANDED_REJECTIONS = 3  # further pods are collapsed


def render_rejections(status: Status) -> Template:
    """Render the section on rejected pods, if there are any."""
    if not (items := [_render_rejection(each) for each in status["refused"]]):
        return t""
    content = items[:_EXPANDED_REJECTIONS]
    if more := items[_EXPANDED_REJECTIONS:]:
        content.append(t'<details id="more-rejections"><summary>{len(more)} more</summary>{more}</details>')
    note = t'<span class="soft note">Retried automatically when resources are released.</span>'
    return t'<section class="trouble"><h2>Rejected pods ({len(items)}) {note}</h2>{content}</section>'


def _render_rejection(rejection: RejectedPodEntry) -> Template:
    message = t'<p class="wrap">{truncate_message(format_cause(rejection["message"]))}</p>'
    content = message + render_hint(rejection["hint"])
    phase = ""  # only an admitted pod has one
    return (
        t'<div class="refusal" {render_keywords(rejection, [rejection["qos"], phase, "rejected"])}>'
        t'<h3 class="wrap">{format_pod_name(rejection)} <span class="pill bad">{rejection["reason"]}</span> '
        t'<span class="note">{render_explain_link(rejection, "Full explanation")}</span></h3>{content}</div>'
    )
