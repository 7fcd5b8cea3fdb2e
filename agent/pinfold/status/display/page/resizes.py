"""Renders the active resizes of the status page, with their old and new sizes."""

from collections.abc import Mapping, Sequence
from string.templatelib import Template

from pinfold.explain.display.size_changes import describe_size_changes
from pinfold.model.state import PodRecord
from pinfold.model.status_keys import PodEntry
from pinfold.model.text.verdicts import format_cause
from pinfold.status.display.page.elements import format_pod_name, render_hint, render_search_attributes


def render_resizes(pods: Sequence[PodEntry], records: Mapping[str, PodRecord]) -> Template:
    """Render the section on pending and in-progress resizes, if there are any.

    pods: the pods of the status.
    records: their records by UID, which have the sizes.
    """
    items = [_render_resize(pod, records.get(pod["uid"])) for pod in pods if pod["resize"] != "none"]
    return t"<section><h2>Active resizes ({len(items)})</h2>{items}</section>" if items else t""


def _render_resize(pod: PodEntry, record: PodRecord | None) -> Template:
    changes = {} if record is None else describe_size_changes(record, "→")
    lines = ["; ".join(f"{container}: {text}" for container, text in changes.items()), pod["resizeMessage"]]
    paragraphs = [t'<p class="wrap">{format_cause(line)}</p>' for line in lines if line]
    return (
        t'<div class="refusal" {render_search_attributes(pod)}><h3 class="wrap">{format_pod_name(pod)} '
        t'<span class="pill warn">{pod["resize"]}</span></h3>{paragraphs}{render_hint(pod["resizeHint"])}</div>'
    )
