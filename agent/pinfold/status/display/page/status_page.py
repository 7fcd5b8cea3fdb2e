"""Renders the node's web status page from the output of `pinfold status -o json`.

Sections are ordered by urgency: problems, rejected pods, CPU topology, pods, and allocations by NUMA node. A
script replaces the content when it changes. Without JavaScript, the page reloads every ten seconds. Elements list
their CPUs in `data-cpus`, which the script uses for highlighting.
"""

import base64
import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from string.templatelib import Template
from typing import Literal

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import PodRecord
from pinfold.model.status_keys import NUMAEntry, NUMAMemory, PodEntry, Status, describe_finding
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.status.display.cpu_owners import RESERVED, SHARED
from pinfold.status.display.interference import (
    attach_measurements_to_pods,
    describe_measured_container,
    describe_measurement,
    has_interference,
)
from pinfold.status.display.page.elements import (
    format_pod_name,
    get_exclusive_cpus,
    get_free_amount,
    render_color_swatch,
    render_explain_link,
    render_highlight_attributes,
    render_search_attributes,
    truncate_message,
)
from pinfold.status.display.page.pods import render_pods
from pinfold.status.display.page.rejections import render_rejections
from pinfold.status.display.page.resizes import render_resizes
from pinfold.status.display.page.style import SCRIPT, STYLE
from pinfold.status.display.page.topology_map import render_map
from pinfold.status.formats.problems import without_rejected_edits
from pinfold.support.display.html_text import Rendered, join, render
from pinfold.topology.display.svg import OWNER_LOOKS, CPUOwner
from pinfold.topology.hardware import Topology

_ICON_SVG = render(
    t'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><rect width="16" height="16" rx="3" fill="#0b61c4"/>'
    t'<path d="M4 4h3v3H4zM9 4h3v3H9zM4 9h3v3H4z" fill="#fff"/></svg>'
)
_ICON = f"data:image/svg+xml;base64,{base64.b64encode(_ICON_SVG.encode()).decode()}"
_SCRIPT_HASH = base64.b64encode(hashlib.sha256(SCRIPT.encode()).digest()).decode()

# Only the page's own script may run, and it may connect only to the agent. Pod-controlled text is escaped as well.
HEADERS = frozendict(
    {
        "Content-Security-Policy": (
            f"default-src 'none'; script-src 'sha256-{_SCRIPT_HASH}'; style-src 'unsafe-inline'; img-src data:; "
            "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        ),
        "Referrer-Policy": "no-referrer",
        "X-Frame-Options": "DENY",
    }
)


@dataclass(frozen=True, slots=True)
class PageContent:
    """The data that the status page is rendered from."""

    status: Status
    topology: Topology | None  # None omits the topology diagram
    owners: Mapping[int, CPUOwner]
    colours: Mapping[str, str]  # pod UID -> CSS class of its CPUs
    records: Mapping[str, PodRecord] = frozendict()  # by UID; the status lacks the sizes of a resize


# The search box is outside the replaced content. It stays hidden until the script runs, because it needs JavaScript.
_SEARCH_BOX = (
    t'<search id="find" hidden><input type="search" placeholder="Filter pods" aria-label="Filter pods by name or status" '
    t'autocomplete="off" spellcheck="false"> <output></output></search>'
)


def render_page(node: str, body: Rendered, tag: str, queue_page: str = "") -> Rendered:
    """Render the complete status page.

    body: the output of `render_body`.
    tag: a version identifier for the content, which the page's script uses to poll for changes.
    queue_page: the URL of the queue page, if any.
    """
    refresh = t'<noscript><meta http-equiv="refresh" content="10"></noscript>'
    main = t'<main id="content" data-tag="{tag}">{Template(body)}</main>'
    queues = t'<a href="{queue_page}">Queues</a>' if queue_page else ""
    header = t'{queues}{_SEARCH_BOX}<span id="link" role="status">snapshot</span>'
    return _render_document(node, refresh, header, main, t"<script>{Template(SCRIPT)}</script>")


def render_explanation(node: str, pod: str, text: str) -> Rendered:
    """Render the page that explains a pod's allocation or rejection.

    text: the output of `pinfold explain`.
    """
    main = (
        t'<main id="content"><section><h2>Admission of <span class="wrap">{pod}</span></h2>'
        t'<pre>{text:lines}</pre></section><p><a href="./">Back to node status</a></p></main>'
    )
    return _render_document(node, t"", t"", main, t"")


def _render_document(node: str, head: Template, header: Template, main: Template, script: Template) -> Rendered:
    return render(
        t'<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        t'<meta name="viewport" content="width=device-width,initial-scale=1">'
        t'<title>{node} · pinfold</title><link rel="icon" href="{_ICON}">{head}<style>{Template(STYLE)}</style></head><body>'
        t'<a class="skip" href="#content">Skip to content</a>'
        t"<header><h1>{node} <span>pinfold</span></h1>{header}</header>{main}"
        t'<footer>See also: <a href="metrics">metrics</a> · <a href="readyz?verbose">health</a>. '
        t"This page is read-only.</footer>{script}</body></html>\n"
    )


def render_body(content: PageContent) -> Rendered:
    """Render the content of the page's <main> element."""
    status = attach_measurements_to_pods(without_rejected_edits(content.status))
    content = replace(content, status=status)
    parts = [
        _render_summary(status),
        _render_problems(status["problems"]),
        _render_unapplied_allocations(status["pods"]),
        _render_interference(status["pods"]),
        render_rejections(status),
        _render_warnings(status["pods"]),
        render_resizes(status["pods"], content.records),
        _render_topology(content),
        render_pods(status, content.colours),
        _render_numa_cards(content),
        _render_repaired_drift(status.get("drift", ())),
    ]
    return render(t"{parts}")


def _render_summary(status: Status) -> Template:
    state = t'<span class="pill good">ready</span>' if status["ready"] else t'<span class="pill bad">not ready</span>'
    if status["released"]:
        state += t' <span class="pill warn">released: no container is pinned</span>'
    elif status["paused"]:
        state += t' <span class="pill warn">paused: no new exclusive CPUs</span>'
    cpus, policy = status["cpus"], status["policy"]
    held = sum(len(CPUSet.parse(each["cpus"])) for node in status["numa"] for each in node["held"])
    facts = {
        "CPUs": f"{len(CPUSet.parse(cpus['online']))} online, {held} exclusive",
        "Pods": f"{len(status['pods'])} admitted, {len(status['refused'])} rejected",
        "CPU policy": policy["cpuManagerPolicy"],
        "Memory policy": policy["memoryManagerPolicy"],
        "Topology policy": f"{policy['topologyManagerPolicy']}, scope {policy['topologyManagerScope']}",
        "Generation": str(status["generation"]),
    }
    items = [t"<li>{name}: <b>{value}</b></li>" for name, value in facts.items()]
    if count := status["enforcement"]["not applied"]:
        state += t' <span class="pill bad">not applied: {count}</span>'
    if count := sum(map(has_interference, status["pods"])):
        state += t' <span class="pill bad">disturbed: {count}</span>'
    if status["notEnforced"]:
        state += t'<p class="wrap"><b>Not enforced:</b> {status["notEnforced"]}</p>'
    return t'<section aria-label="Summary">{state}<ul class="facts">{items}</ul></section>'


def _render_problems(problems: Sequence[str]) -> Template:
    if not problems:
        return t""
    items = [t'<li class="wrap">{problem}</li>' for problem in problems]
    return t'<section class="trouble"><h2>Problems</h2><ul>{items}</ul></section>'


def _render_unapplied_allocations(pods: Sequence[PodEntry]) -> Template:
    items = [
        t'<div class="refusal" {render_search_attributes(pod)}><h3 class="wrap">{format_pod_name(pod)}</h3>'
        t'<p class="wrap">{pod["notApplied"]}</p></div>'
        for pod in pods
        if pod["notApplied"]
    ]
    return t'<section class="trouble"><h2>Allocations not applied</h2>{items}</section>' if items else t""


def _render_interference(pods: Sequence[PodEntry]) -> Template:
    items = []
    for pod in filter(has_interference, pods):
        lines = [
            t'<p class="wrap">{describe_measured_container(reading)}: {describe_measurement(reading)}</p>'
            for reading in pod["readings"].values()
            if reading["excess"]
        ]
        command = t"<p>To find the cause, run <code>pinfold explain {format_pod_name(pod)}</code> on the node.</p>"
        heading = t'<h3 class="wrap">{format_pod_name(pod)}</h3>'
        items.append(t'<div class="refusal" {render_search_attributes(pod)}>{heading}{lines}{command}</div>')
    return t'<section class="trouble"><h2>Interference on exclusive CPUs</h2>{items}</section>' if items else t""


def _render_warnings(pods: Sequence[PodEntry]) -> Template:
    """Render the reason for each amber badge, and for each pod that asks for exclusive CPUs in vain."""
    affected: dict[tuple[str, str], list[Template]] = {}  # a failure of the node affects many pods in the same way
    for pod in pods:
        for finding in pod["findings"]:
            if finding["kind"] == "whyShared" or (finding["severity"] != "note" and finding["kind"] != "notApplied"):
                link = render_explain_link(pod, format_pod_name(pod))
                affected.setdefault((finding["label"], describe_finding(finding)), []).append(link)
    items = [
        t'<p class="refusal wrap"><span class="pill warn">{word}</span> {join(t", ", links)}: {truncate_message(message)}</p>'
        for (word, message), links in affected.items()
    ]
    return t"<section><h2>Warnings</h2>{items}</section>" if items else t""


def _render_repaired_drift(messages: Sequence[str]) -> Template:
    if not messages:
        return t""
    items = [t'<li class="wrap">{line}</li>' for line in reversed(messages)]
    return t"<section><h2>Repaired drift, newest first</h2><ul>{items}</ul></section>"


_LEGEND_PODS = 12  # with more pods, the pod table is their legend
_EXPANDED_NUMA_ITEMS = 16  # with more NUMA nodes and allocations than this in all, their lists are collapsed
_LEVEL_MARKS: Mapping[str, Literal["alarm", "doubt"]] = frozendict(disturbed="alarm", unknown="doubt")
_USE_LEGEND = frozendict(awaited="amber outline: set aside for a resize", idle="faded and struck out: idle SMT sibling")
_MARK_LEGEND = frozendict(alarm="red corner: interference detected", doubt="grey corner: interference not measured")


def _render_topology(content: PageContent) -> Template:
    """Render the topology diagram with its legend, if the topology is known."""
    if content.topology is None:
        return t""
    owners = _add_interference_to_cpu_owners(content)
    readings = content.status["interference"]
    unknown = sorted({each["reason"] for each in readings if each["level"] == "unknown" and each["reason"]})
    note = t'<p class="soft wrap">Interference is not measured: {truncate_message("; ".join(unknown))}.</p>'
    return (
        t'<section><h2>CPU topology</h2>{_render_legend(content, owners)}<div class="machine" role="group" '
        t'aria-label="CPUs by owner">{render_map(content.topology, owners)}</div>{note if unknown else ""}'
        t'<p class="soft help">Hover over a pod, container or CPU to highlight its allocation. Click to keep it; Esc clears.'
        t"</p></section>"
    )


def _add_interference_to_cpu_owners(content: PageContent) -> Mapping[int, CPUOwner]:
    """Return each CPU's owner, annotated with the interference measured on that CPU.

    A container-level measurement overrides a pod-level one. Without enforcement nothing is measured, so no CPU is marked.
    """
    owners, readings = dict(content.owners), content.status["interference"]
    is_unmeasured = all(each["level"] == "unknown" for each in readings)
    for reading in () if is_unmeasured and content.status["notEnforced"] else readings:
        for cpu in CPUSet.parse(reading["cpus"]):
            if cpu in owners:
                note = f"interference: {describe_measurement(reading) if reading['excess'] else reading['level']}"
                owners[cpu] = replace(owners[cpu], mark=_LEVEL_MARKS.get(reading["level"], ""), note=note)
    return owners


def _render_legend(content: PageContent, owners_with_interference: Mapping[int, CPUOwner]) -> Template:
    cpus: dict[CPUOwner, int] = {}
    for cpu, owner in content.owners.items():
        cpus[owner] = cpus.get(owner, 0) | 1 << cpu
    items = [
        _render_legend_item(owner.classes, owner.label, CPUSet(cpus[owner]))
        for owner in (RESERVED, SHARED)
        if owner in cpus
    ]
    holders = [pod for pod in content.status["pods"] if pod["uid"] in content.colours]
    items += [
        _render_legend_item(content.colours[pod["uid"]], format_pod_name(pod), get_exclusive_cpus(pod))
        for pod in (holders if len(holders) <= _LEGEND_PODS else ())
    ]
    if len(holders) > _LEGEND_PODS:
        repeat = "; colors repeat" if len(holders) > OWNER_LOOKS else ""
        items.append(t'<li class="soft">other colors: the pinned pods below{repeat}</li>')
    if any(owner.pooled for owner in cpus):
        items.append(t"<li>{render_color_swatch('owner-0 pooled')}pale with a dashed border: pod shared pool</li>")
    uses = {owner.use for owner in cpus}
    items += [
        t"<li>{render_color_swatch(f'owner-0 {use}')}{text}</li>" for use, text in _USE_LEGEND.items() if use in uses
    ]
    marks = {owner.mark for owner in owners_with_interference.values()}
    items += [t"<li>{render_color_swatch(mark)}{text}</li>" for mark, text in _MARK_LEGEND.items() if mark in marks]
    return t'<ul class="legend" aria-label="Colors">{items}</ul>'


def _render_legend_item(css_classes: str, label: str, cpus: CPUSet) -> Template:
    attributes = render_highlight_attributes(f"legend {label}", cpus)
    return t"<li {attributes}>{render_color_swatch(css_classes)}<span>{label} ({len(cpus)})</span></li>"


def _render_numa_cards(content: PageContent) -> Template:
    """Render one card per NUMA node, with its CPU and memory allocations by pod."""
    colors = {format_pod_name(pod): content.colours.get(pod["uid"], "") for pod in content.status["pods"]}
    nodes = content.status["numa"]
    items = sum(1 + len(node["held"]) + sum(len(table["held"]) for table in node["memory"]) for node in nodes)
    awaited = CPUSet.of(cpu for cpu, owner in content.owners.items() if owner.use == "awaited")
    cards = [_render_numa_card(node, colors, awaited, is_open=items <= _EXPANDED_NUMA_ITEMS) for node in nodes]
    return t'<section><h2>Allocations by NUMA node</h2><div class="nodes">{cards}</div></section>'


def _render_numa_card(numa_node: NUMAEntry, colors: Mapping[str, str], awaited: CPUSet, *, is_open: bool) -> Template:
    """Render a bar for each resource of a NUMA node. A bar expands to the list of its owners.

    awaited: the CPUs that are set aside for resizes.
    """
    every, reserved, shared = map(CPUSet.parse, (numa_node["cpus"], numa_node["reserved"], numa_node["shared"]))
    number = numa_node["node"]
    owners = [(each["pod"], colors.get(each["pod"], ""), CPUSet.parse(each["cpus"])) for each in numa_node["held"]]
    owners += [("set aside for a resize", "shared awaited", awaited & every)] if awaited & every else []
    owners += [
        ("shared pool (free)", "shared", shared - awaited),
        *([("reserved", "reserved", reserved)] if reserved else []),
    ]
    cpu_items = [_render_cpu_item(number, name, color, cpus) for name, color, cpus in owners]
    free = get_free_amount(numa_node, "cpu") - len(awaited & every)
    bar = _render_stacked_bar([(color, len(cpus)) for _, color, cpus in owners])
    resources = {"cpu": (t"CPUs: {free} of {len(every)} free{bar}", cpu_items)} if every else {}
    for table in sorted(numa_node["memory"], key=lambda table: table["type"] != "memory"):
        if table["allocatable"]:
            resources[table["type"]] = _render_memory(table)
    parts = [
        t'<details id="numa-{number}-{name}"{" open" if is_open else ""}><summary>{summary}</summary>'
        t"<ul>{items}</ul></details>"
        if items
        else t'<div class="unused">{summary}</div>'
        for name, (summary, items) in resources.items()
    ]
    return t'<div class="node-card"><h3>NUMA node {number}{"" if every else " (no CPUs)"}</h3>{parts}</div>'


def _render_cpu_item(numa_id: int, owner: str, color: str, cpus: CPUSet) -> Template:
    ranges = join(t",<wbr>", str(cpus).split(","))  # the list wraps only between ranges
    shown = t'<span class="cpus">{ranges}</span>' if cpus else t'<span class="soft">none</span>'
    attributes = render_highlight_attributes(f"node {numa_id} {owner}", cpus)
    return t'<li {attributes}><span class="wrap">{render_color_swatch(color)} {owner}</span><span>{shown}</span></li>'


def _render_stacked_bar(segments: Sequence[tuple[str, int]]) -> Template:
    """Render a stacked bar whose segment widths are proportional to their amounts."""
    total = sum(amount for _, amount in segments) or 1
    x, rects = 0.0, []
    for classes, amount in segments:
        width = 100 * amount / total
        rects.append(t'<rect class="{classes}" x="{x:.2f}" width="{width:.2f}" height="12"/>' if amount else "")
        x += width
    return t'<svg class="bar" viewBox="0 0 100 12" preserveAspectRatio="none" aria-hidden="true">{rects}</svg>'


def _render_memory(numa_memory: NUMAMemory) -> tuple[Template, list[Template]]:
    """Render the caption and bar of one type of memory on a NUMA node, and the list items of its owners."""
    free, total = numa_memory["free"], numa_memory["allocatable"]
    items = [
        t'<li><span class="wrap">{each["pod"]}</span>'
        t"<span>{format_bytes(each['size'])}{_describe_numa_span(each['numa'])}</span></li>"
        for each in numa_memory["held"]
    ]
    bar = _render_stacked_bar([("taken", total - free), ("rest", free)]) if items else ""
    return t"{numa_memory['type']}: {format_bytes(free)} of {format_bytes(total)} free{bar}", items


def _describe_numa_span(numa_ids: Sequence[int]) -> str:
    return f" across NUMA {','.join(map(str, numa_ids))}" if len(numa_ids) > 1 else ""
