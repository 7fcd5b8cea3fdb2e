"""Renders the active resizes of the status page, with their old and new sizes."""

from collections.abc import Mapping, Sequence

from pinfold.explain.display.size_changes import describe_size_changes
from pinfold.model.state import PodRecord
from pinfold.model.status_keys import PodEntry
from pinfold.model.text.verdicts import format_cause
from pinfold.status.display.page.elements import format_pod_name, render_hint, render_search_attributes
from pinfold.support.display.html_text import safe


def render_resizes(pods: Sequence[PodEntry], records: Mapping[str, PodRecord]) -> str:
    """Render the section on pending and in-progress resizes, or "" if there are none.

    pods: the pods of the status.
    records: their records by UID, which have the sizes.
    """
    items = [_render_resize(pod, records.get(pod["uid"])) for pod in pods if pod["resize"] != "none"]
    return f"<section><h2>Active resizes ({len(items)})</h2>{''.join(items)}</section>" if items else ""


def _render_resize(pod: PodEntry, record: PodRecord | None) -> str:
    changes = {} if record is None else describe_size_changes(record, "→")
    lines = ["; ".join(f"{container}: {text}" for container, text in changes.items()), pod["resizeMessage"]]
    paragraphs = "".join(f'<p class="wrap">{safe(format_cause(line))}</p>' for line in lines if line)
    paragraphs += render_hint(pod["resizeHint"])
    return (
        f'<div class="refusal" {render_search_attributes(pod)}><h3 class="wrap">{safe(format_pod_name(pod))} '
        f'<span class="pill warn">{safe(pod["resize"])}</span></h3>{paragraphs}</div>'
    )
