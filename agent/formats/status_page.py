"""The status page as one HTML document, made from what `pinfold status -o json` shows.

In the order in which people ask: what is wrong, which pods were refused and why, where everything is, who holds which
NUMA node, every pod. The script replaces the content when something has changed; without a script the page loads itself
again every ten seconds. Elements that have CPUs carry them in `data-cpus`, which the script highlights.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from agent.formats.cpu_owners import RESERVED, SHARED
from agent.formats.html_text import query_value, safe
from agent.formats.interference import describe_owner, details, is_disturbed, summary, with_readings
from agent.formats.status_page_style import SCRIPT, STYLE
from agent.formats.table import POD_MARKS
from agent.formats.topology_svg import OWNER_LOOKS, CPUOwner, render_svg
from agent.formats.topology_text import format_bytes
from agent.model.cpuset import CPUSet
from agent.model.topology import Topology
from agent.policy.cgroups.interference import WHOLE_POD

_DRAWING = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16"><rect width="16" height="16" rx="3" fill="#0b61c4"/>'
    '<path d="M4 4h3v3H4zM9 4h3v3H9zM4 9h3v3H4z" fill="#fff"/></svg>'
)
_ICON = f"data:image/svg+xml;base64,{base64.b64encode(_DRAWING.encode()).decode()}"
_SCRIPT_HASH = base64.b64encode(hashlib.sha256(SCRIPT.encode()).digest()).decode()

# Only our own script runs, and the page connects to the agent alone. Pod-controlled text is escaped all the same.
HEADERS = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src 'sha256-{_SCRIPT_HASH}'; style-src 'unsafe-inline'; img-src data:; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-Frame-Options": "DENY",
}


@dataclass(frozen=True, slots=True)
class PageContent:
    """What the page is made from."""

    status: Mapping[str, Any]  # as `agent.formats.status` encodes it
    topology: Topology | None  # None draws no picture
    owners: Mapping[int, CPUOwner]
    colours: Mapping[str, str]  # pod UID -> class of its CPUs


# outside of the content, which changes; the script shows it, since nothing can be found without
_FIND = (
    '<search id="find" hidden><input type="search" placeholder="Find a pod" aria-label="Find a pod by any of its words" '
    'autocomplete="off" spellcheck="false"> <output></output></search>'
)


def render_page(node: str, body: str, tag: str) -> str:
    """The live page. body: `render_body`'s; tag: names this content, so that the script asks for a newer one."""
    refresh = '<noscript><meta http-equiv="refresh" content="10"></noscript>'
    main = f'<main id="content" data-tag="{safe(tag)}">{body}</main>'
    return _document(
        node, refresh, _FIND + '<span id="link" role="status">as of now</span>', main, f"<script>{SCRIPT}</script>"
    )


def render_explanation(node: str, pod: str, text: str) -> str:
    """The page that says why a pod is where it is, or why it is not here. text: `pinfold explain`'s."""
    main = (
        f'<main id="content"><section><h2>Why: <span class="wrap">{safe(pod)}</span></h2>'
        f'<pre>{safe(text, lines=True)}</pre></section><p><a href="./">Back to the node</a></p></main>'
    )
    return _document(node, "", "", main, "")


def _document(node: str, head: str, link: str, main: str, script: str) -> str:
    return (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width,initial-scale=1">'
        f'<title>{safe(node)} · pinfold</title><link rel="icon" href="{_ICON}">{head}<style>{STYLE}</style></head><body>'
        '<a class="skip" href="#content">Skip to the content</a>'
        f"<header><h1>{safe(node)} <span>pinfold</span></h1>{link}</header>{main}"
        '<footer>Also here: <a href="metrics">metrics</a> · <a href="readyz?verbose">health</a>. '
        f"This page only shows; it changes nothing.</footer>{script}</body></html>\n"
    )


_LISTED_NODES = 8
_LONGEST = 600  # characters of one sentence; the reasoning has it whole


def render_body(content: PageContent) -> str:
    """The inside of the page's <main>."""
    status = with_readings(content.status)
    content = replace(content, status=status)
    parts = [
        _summary(status),
        _problems(status["problems"]),
        _not_applied(status["pods"]),
        _disturbed(status["pods"]),
        _refusals(status),
        _resizes(status["pods"]),
        _machine(content),
        _nodes(content),
        _pods(content),
        _drift(status.get("drift", ())),
    ]
    return "".join(parts)


def _summary(status: Mapping[str, Any]) -> str:
    state = '<span class="pill good">ready</span>' if status["ready"] else '<span class="pill bad">not ready</span>'
    if status.get("released"):
        state += ' <span class="pill warn">released: no container is pinned</span>'
    elif status.get("paused"):
        state += ' <span class="pill warn">paused: no new exclusive CPUs</span>'
    cpus, policy = status["cpus"], status["policy"]
    held = sum(len(CPUSet.parse(each["cpus"])) for node in status["numa"] for each in node["held"])
    facts = {
        "CPUs": f"{len(CPUSet.parse(cpus['online']))} online, {held} held by pods",
        "Pods": f"{len(status['pods'])} here, {len(status['refused'])} refused",
        "CPU policy": policy["cpuManagerPolicy"],
        "Memory policy": policy["memoryManagerPolicy"],
        "Topology policy": f"{policy['topologyManagerPolicy']}, scope {policy['topologyManagerScope']}",
        "Generation": str(status["generation"]),
    }
    items = "".join(f"<li>{safe(name)}: <b>{safe(value)}</b></li>" for name, value in facts.items())
    if count := status["enforcement"]["not applied"]:
        state += f' <span class="pill bad">not applied: {count}</span>'
    if count := sum(map(is_disturbed, status["pods"])):
        state += f' <span class="pill bad">disturbed: {count}</span>'
    if status["notEnforced"]:
        state += f'<p class="wrap"><b>Not enforced:</b> {safe(status["notEnforced"])}</p>'
    return f'<section aria-label="Summary">{state}<ul class="facts">{items}</ul></section>'


def _problems(problems: Sequence[str]) -> str:
    if not problems:
        return ""
    items = "".join(f'<li class="wrap">{safe(problem)}</li>' for problem in problems)
    return f'<section class="trouble"><h2>Not as it should be</h2><ul>{items}</ul></section>'


def _not_applied(pods: Sequence[Mapping[str, Any]]) -> str:
    items = "".join(
        f'<div class="refusal" {_found_by(pod)}><h3 class="wrap">{safe(_pod_name(pod))}</h3>'
        f'<p class="wrap">{safe(pod["notApplied"])}</p></div>'
        for pod in pods
        if pod["notApplied"]
    )
    return items and f'<section class="trouble"><h2>Allocations that the kernel does not enforce</h2>{items}</section>'


def _disturbed(pods: Sequence[Mapping[str, Any]]) -> str:
    items = ""
    for pod in filter(is_disturbed, pods):
        lines = "".join(
            f'<p class="wrap">{safe(describe_owner(reading))}: {safe(details(reading))}</p>'
            for reading in pod["readings"].values()
            if reading["excess"]
        )
        command = f"<p>On the node, <code>pinfold explain {safe(_pod_name(pod))}</code> names the cause.</p>"
        items += (
            f'<div class="refusal" {_found_by(pod)}><h3 class="wrap">{safe(_pod_name(pod))}</h3>{lines}{command}</div>'
        )
    return items and f'<section class="trouble"><h2>Interference on exclusive CPUs</h2>{items}</section>'


def _refusals(status: Mapping[str, Any]) -> str:
    refused = status["refused"]
    if not refused:
        return ""
    items = "".join(_refusal(each, status["numa"]) for each in refused)
    again = '<p class="soft">They are tried again by themselves whenever something becomes free.</p>'
    return f'<section class="trouble"><h2>Refused pods ({len(refused)})</h2>{items}{again}</section>'


def _refusal(each: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]]) -> str:
    lines = [each["message"], *_asked_and_free(each["asked"], nodes)]
    hint = f'<p class="wrap"><b>What helps:</b> {safe(_short(each["hint"]))}</p>' if each["hint"] else ""
    paragraphs = "".join(f'<p class="wrap">{safe(_short(line))}</p>' for line in lines)
    return (
        f'<div class="refusal" {_found_by(each, "refused")}><h3 class="wrap">{safe(_pod_name(each))} '
        f'<span class="pill bad">{safe(each["reason"])}</span></h3>'
        f"{paragraphs}{hint}<p>{_why_link(each, 'Show the whole reasoning')}</p></div>"
    )


def _asked_and_free(asked: Mapping[str, int], nodes: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """What the pod asks for itself beside what every NUMA node has free now: most refusals explain themselves by that."""
    for resource, amount in asked.items():
        if not amount:
            continue
        free = {node["node"]: _free(node, resource) for node in nodes}
        every = ", ".join(f"NUMA {node}: {_amount(resource, count)}" for node, count in free.items())
        if len(free) > _LISTED_NODES:
            most = max(free, key=lambda node: free[node])
            every = f"{_amount(resource, sum(free.values()))} on {len(free)} NUMA nodes, most on {most}: "
            every += _amount(resource, free[most])
        name = "exclusive CPUs" if resource == "cpu" else resource
        yield f"Asks for {_amount(resource, amount)} {name}; free now: {every}."


def _free(node: Mapping[str, Any], resource: str) -> int:
    if resource == "cpu":
        return len(CPUSet.parse(node["shared"]) | CPUSet.parse(node["freeIsolated"]))
    return sum(table["free"] for table in node["memory"] if table["type"] == resource)


def _amount(resource: str, amount: int) -> str:
    return str(amount) if resource == "cpu" else format_bytes(amount)


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST else text[:_LONGEST] + " …"


def _resizes(pods: Sequence[Mapping[str, Any]]) -> str:
    """Only where a resize is on its way."""
    waiting = [pod for pod in pods if pod["resize"] != "none"]
    if not waiting:
        return ""
    items = "".join(
        f'<div class="refusal" {_found_by(pod)}><h3 class="wrap">{safe(_pod_name(pod))} '
        f'<span class="pill warn">{safe(pod["resize"])}</span></h3>'
        f'<p class="wrap">{safe(pod["resizeMessage"])}</p></div>'
        for pod in waiting
    )
    return f"<section><h2>Resizes under way ({len(waiting)})</h2>{items}</section>"


def _drift(lines: Sequence[str]) -> str:
    if not lines:
        return ""
    items = "".join(f'<li class="wrap">{safe(line)}</li>' for line in reversed(lines))
    return f"<section><h2>Repaired drift, last first</h2><ul>{items}</ul></section>"


_LEGEND_PODS = 24  # more are found in the table
_LEVEL_MARKS: Mapping[str, Literal["alarm", "doubt"]] = {"disturbed": "alarm", "unknown": "doubt"}
_MARK_LEGEND = {"alarm": "red corner: disturbed", "doubt": "grey corner: interference is unknown"}


def _machine(content: PageContent) -> str:
    """The picture with its colours explained; nothing where it is not known."""
    if content.topology is None:
        return ""
    owners = _with_interference(content)
    picture = render_svg(content.topology, owners, legend=False)
    return (
        f'<section><h2>The machine</h2>{_legend(content, owners)}<div class="machine" tabindex="0" role="group" '
        f'aria-label="CPUs by owner; scrolls sideways">{picture}</div>'
        '<p class="soft">Point at a pod, a container or a CPU to see what belongs together; click to keep it, Esc to let go.'
        "</p></section>"
    )


def _with_interference(content: PageContent) -> Mapping[int, CPUOwner]:
    """Add each reading to its CPUs. A container's reading replaces that of its pod."""
    owners = dict(content.owners)
    for reading in content.status.get("interference", ()):
        for cpu in CPUSet.parse(reading["cpus"]):
            if cpu in owners:
                note = f"interference: {details(reading) if reading['excess'] else reading['level']}"
                owners[cpu] = replace(owners[cpu], mark=_LEVEL_MARKS.get(reading["level"], ""), note=note)
    return owners


def _legend(content: PageContent, marked: Mapping[int, CPUOwner]) -> str:
    cpus: dict[CPUOwner, int] = {}
    for cpu, owner in content.owners.items():
        cpus[owner] = cpus.get(owner, 0) | 1 << cpu
    items = [
        _legend_item(owner.classes, owner.label, CPUSet(cpus[owner])) for owner in (RESERVED, SHARED) if owner in cpus
    ]
    holders = [pod for pod in content.status["pods"] if pod["uid"] in content.colours]
    items += [
        _legend_item(content.colours[pod["uid"]], _pod_name(pod), _pod_cpus(pod)) for pod in holders[:_LEGEND_PODS]
    ]
    if len(holders) > _LEGEND_PODS:
        repeat = "; looks repeat" if len(holders) > OWNER_LOOKS else ""
        items.append(f'<li class="soft">and {len(holders) - _LEGEND_PODS} more pods, see below{repeat}</li>')
    if any(owner.pooled for owner in cpus):
        items.append(f"<li>{_swatch('owner-0 pooled')}pale with a dashed edge: shared within one pod</li>")
    marks = {owner.mark for owner in marked.values()}
    items += [f"<li>{_swatch(mark)}{text}</li>" for mark, text in _MARK_LEGEND.items() if mark in marks]
    return f'<ul class="legend" aria-label="Colours">{"".join(items)}</ul>'


def _legend_item(classes: str, text: str, cpus: CPUSet) -> str:
    return f"<li {_holder('legend ' + text, cpus)}>{_swatch(classes)}<span>{safe(text)} ({len(cpus)})</span></li>"


def _nodes(content: PageContent) -> str:
    """One card for every NUMA node: its CPUs and memory by holder."""
    colours = {_pod_name(pod): content.colours.get(pod["uid"], "") for pod in content.status["pods"]}
    cards = "".join(_node(node, colours) for node in content.status["numa"])
    return f'<section><h2>Who holds which NUMA node</h2><div class="nodes">{cards}</div></section>'


def _node(node: Mapping[str, Any], colours: Mapping[str, str]) -> str:
    every, reserved, shared = (CPUSet.parse(node[key]) for key in ("cpus", "reserved", "shared"))
    held = [(each["pod"], CPUSet.parse(each["cpus"])) for each in node["held"]]
    number = node["node"]
    parts = [f'<div class="node-card"><h3>NUMA node {number}</h3>']
    if every:
        bars = [(colours.get(pod, ""), len(cpus)) for pod, cpus in held]
        bars += [("shared", len(shared)), ("reserved", len(reserved))]
        parts.append(
            f'<div class="soft">{len(every)} CPUs <span class="cpus">{_listed(every)}</span></div>{_bar(bars)}<ul>'
        )
        for pod, cpus in held:
            parts.append(_line(f"node {number} {pod}", _swatch(colours.get(pod, "")) + " " + safe(pod), cpus))
        parts.append(_line(f"node {number} shared", f"{_swatch('shared')} free, shared", shared))
        parts.append(_line(f"node {number} reserved", f"{_swatch('reserved')} reserved", reserved) if reserved else "")
        parts.append("</ul>")
    else:
        parts.append('<div class="soft">no CPUs</div>')
    parts += [_memory(table) for table in node["memory"] if table["allocatable"]]
    return "".join([*parts, "</div>"])


def _line(key: str, what: str, cpus: CPUSet) -> str:
    shown = f'<span class="cpus">{_listed(cpus)}</span>' if cpus else '<span class="soft">none</span>'
    return f'<li {_holder(key, cpus)}><span class="wrap">{what}</span><span>{shown}</span></li>'


def _bar(parts: Sequence[tuple[str, int]]) -> str:
    """A bar whose parts are as wide as their amounts."""
    total = sum(amount for _, amount in parts) or 1
    x, rects = 0.0, []
    for classes, amount in parts:
        width = 100 * amount / total
        rects.append(f'<rect class="{safe(classes)}" x="{x:.2f}" width="{width:.2f}" height="12"/>' if amount else "")
        x += width
    return f'<svg class="bar" viewBox="0 0 100 12" preserveAspectRatio="none" aria-hidden="true">{"".join(rects)}</svg>'


def _memory(table: Mapping[str, Any]) -> str:
    taken = table["allocatable"] - table["free"]
    lines = "".join(
        f'<li><span class="wrap">{safe(each["pod"])}</span><span>{format_bytes(each["size"])}{_span(each["numa"])}</span></li>'
        for each in table["held"]
    )
    return (
        f'<div class="soft">{safe(table["type"])}: {format_bytes(table["free"])} free of {format_bytes(table["allocatable"])}'
        f"</div>{_bar([('taken', taken), ('rest', table['free'])])}<ul>{lines}</ul>"
    )


def _span(numa: Sequence[int]) -> str:
    return f" on nodes {','.join(map(str, numa))} together" if len(numa) > 1 else ""


_OUTCOME_CLASSES = {"applied": "good", "not applied": "bad", "quiet": "good", "disturbed": "bad"}
_ISOLATION = {"host": "shared with the node", "pod": "shared within the pod", "container": "its own"}


def _pods(content: PageContent) -> str:
    """The table of pods, a row for each of their containers."""
    pods = content.status["pods"]
    if not pods:
        return '<section><h2>Pods</h2><p class="soft">No pod is here.</p></section>'
    rows = "".join(row for pod in pods for row in _pod_rows(pod, content.colours.get(pod["uid"], "")))
    heads = "".join(f'<th scope="col">{name}</th>' for name in ("Pod", "Container", "CPUs", "These are", "Memory"))
    return (
        f'<section><h2>Pods ({len(pods)})</h2><div class="scroll"><table class="pods"><caption>In the order of their '
        f"admission.</caption><thead><tr>{heads}</tr></thead><tbody>{rows}</tbody></table></div></section>"
    )


def _found_by(pod: Mapping[str, Any], *words: str) -> str:
    """The attributes by which the script finds what belongs to a pod: its name, and the words that it can be found by."""
    containers = [container["name"] for container in pod.get("containers", ())]
    marks = [word for mark, word in POD_MARKS.items() if pod.get(mark)]
    marks += ["disturbed"] if is_disturbed(pod) else []
    text = " ".join([_pod_name(pod), *containers, pod["qos"], pod.get("phase", ""), *marks, *words])
    return f'data-pod="{safe(_pod_name(pod))}" data-words="{safe(text.lower())}"'


def _pod_rows(pod: Mapping[str, Any], colour: str) -> Iterator[str]:
    name, found_by = _pod_name(pod), _found_by(pod)
    mark_of_colour = f"{_swatch(colour)} " if colour else ""
    head = f'<th scope="row">{mark_of_colour}{safe(name)}<br><span class="soft">{safe(pod["qos"])}, {safe(pod["phase"])}</span>'
    for mark, word in POD_MARKS.items():
        if pod[mark] and mark != "notApplied":  # that has a section of its own
            head += f'<br><span class="pill warn">{word}</span> <span class="wrap">{safe(pod[mark])}</span>'
    head += f"<br>{_why_link(pod, 'Why here?')}</th>"
    if pod["cpus"] or pod["memory"]:
        pod_cpus = CPUSet.parse(pod["cpus"] or "")
        yield _row(
            found_by,
            head,
            f"{name} pod",
            "the whole pod",
            pod_cpus,
            safe("the pod's own") + _interference_pill(pod, WHOLE_POD) if pod_cpus else "",
            pod["memory"],
        )
        head = "<td></td>"
    for container in pod["containers"]:
        cpus = CPUSet.parse(container["cpus"])
        how = safe(_ISOLATION.get(container["isolation"], ""))
        if outcome := container["enforcement"]:
            how += f' <span class="pill {_OUTCOME_CLASSES.get(outcome, "warn")}">{safe(outcome)}</span>'
        how += _interference_pill(pod, container["name"])
        more = "" if head.startswith("<th") else ' class="more"'
        yield _row(
            found_by + more, head, f"{name} {container['name']}", container["name"], cpus, how, container["memory"]
        )
        head = "<td></td>"


def _interference_pill(pod: Mapping[str, Any], name: str) -> str:
    if not (reading := pod["readings"].get(name)):
        return ""
    level = reading["level"]
    text = "interference unknown" if level == "unknown" else summary(reading)
    title = f' title="{safe(reading["reason"])}"' if reading["reason"] else ""
    return f' <span class="pill {_OUTCOME_CLASSES.get(level, "warn")}"{title}>{safe(text)}</span>'


def _row(
    attributes: str, head: str, key: str, what: str, cpus: CPUSet, how: str, memory: Sequence[Mapping[str, Any]]
) -> str:
    """`attributes`, `head` and `how` are HTML."""
    blocks = "<br>".join(
        f"{safe(block['type'])} {format_bytes(block['size'])} on {','.join(map(str, block['numa']))}"
        for block in memory
    )
    return (
        f'<tr {attributes} {_holder(f"row {key}", cpus)}>{head}<td data-name="Container">{safe(what)}</td>'
        f'<td data-name="CPUs" class="cpus">{_listed(cpus) or "-"}</td><td data-name="These are">{how}</td>'
        f'<td data-name="Memory">{blocks}</td></tr>'
    )


def _swatch(classes: str) -> str:
    """A little square in the colours of these classes."""
    return (
        '<svg class="swatch" viewBox="0 0 13 13" aria-hidden="true">'
        f'<rect class="{safe(classes)}" x=".5" y=".5" width="12" height="12" rx="2"/></svg>'
    )


def _holder(key: str, cpus: CPUSet) -> str:
    """The attributes that let the script highlight CPUs, by pointer and by keyboard."""
    return f'data-cpus="{cpus}" data-key="{safe(key)}" tabindex="0"' if cpus else ""


def _listed(cpus: CPUSet) -> str:
    """A CPU list that breaks between ranges only."""
    return str(cpus).replace(",", ",<wbr>")


def _pod_name(pod: Mapping[str, Any]) -> str:
    """namespace/name."""
    return f"{pod['namespace']}/{pod['name']}"


def _why_link(pod: Mapping[str, Any], text: str) -> str:
    """A link to the whole reasoning about a pod."""
    return f'<a href="explain?{safe("pod=" + query_value(_pod_name(pod)))}">{text}</a>'


def _pod_cpus(pod: Mapping[str, Any]) -> CPUSet:
    """The CPUs that a pod and its containers have for themselves."""
    if pod["cpus"]:
        return CPUSet.parse(pod["cpus"])
    mask = 0
    for container in pod["containers"]:
        mask |= CPUSet.parse(container["cpus"]).mask if container["isolation"] != "host" else 0
    return CPUSet(mask)
