"""Renders the pods of the status page with one line each: the pinned pods, the waiting ones, and the shared ones."""

from collections.abc import Iterator, Mapping, Sequence

from pinfold.model.cpuset import CPUSet
from pinfold.model.status_keys import (
    BlockEntry,
    ContainerEntry,
    PodEntry,
    Status,
    describe_finding,
    get_idle_state,
    list_marks,
)
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_count
from pinfold.model.text.verdicts import format_cause
from pinfold.pods.formats.resource_claims import describe_claimed_devices
from pinfold.status.display.interference import has_interference, summarize_measurement
from pinfold.status.display.page.elements import (
    format_pod_name,
    get_exclusive_cpus,
    render_color_swatch,
    render_explain_link,
    render_highlight_attributes,
    render_search_attributes,
)
from pinfold.support.display.html_text import safe

_EXPANDED_PODS = 32  # further pinned pods are collapsed
_NAME_END = 6  # characters that are never cut: a controller ends a pod's name with "-" and five random characters
_MAX_WHOLE_NAME = 16  # characters that fit even on a phone
_PINNED_COLUMNS = ("Pod", "CPUs", "NUMA", "Containers", "Memory", "State")
_SHARED_COLUMNS = ("Pod", "QoS", "Reason", "State")


def render_pods(status: Status, colors: Mapping[str, str]) -> str:
    """Render the sections of pinned, waiting and shared pods. Pods with a problem come first, then the others by name."""
    pods = sorted(status["pods"], key=lambda pod: (not _has_problem(pod), format_pod_name(pod)))
    if not pods:
        return '<section><h2>Pods</h2><p class="soft">No pods are admitted.</p></section>'
    numa = {node["node"]: CPUSet.parse(node["cpus"]) for node in status["numa"]}
    pinned = [_render_pinned_row(pod, colors.get(pod["uid"], ""), numa) for pod in pods if _is_pinned(pod)]
    waiting = [_render_unpinned_row(pod) for pod in pods if "waiting" in pod]
    shared = [_render_unpinned_row(pod, "shared") for pod in pods if not (_is_pinned(pod) or "waiting" in pod)]
    content = _render_table(_PINNED_COLUMNS, pinned[:_EXPANDED_PODS]) or '<p class="soft">No pod is pinned.</p>'
    if more := pinned[_EXPANDED_PODS:]:
        content += f'<details id="more-pods"><summary>{len(more)} more</summary>{_render_table(_PINNED_COLUMNS, more)}</details>'
    sections = f"<section {_size_name_column(pods)}><h2>Pinned pods ({len(pinned)})</h2>{content}</section>"
    if waiting:
        sections += (
            f"<section {_size_name_column(pods)}><h2>Waiting pods ({len(waiting)})</h2>"
            '<p class="soft wrap">These pods start when they have their exclusive CPUs or NUMA memory.</p>'
            f"{_render_table(_SHARED_COLUMNS, waiting)}</section>"
        )
    if shared:
        cpus = status["cpus"]["shared"]
        sections += (
            f'<section {_size_name_column(pods)}><details id="shared-pods">'
            f"<summary><h2>Shared pods ({len(shared)})</h2></summary>"
            f'<p class="soft wrap">These pods run on CPUs <span class="cpus">{cpus}</span>.</p>'
            f"{_render_table(_SHARED_COLUMNS, shared)}</details></section>"
        )
    return sections


def _size_name_column(pods: Sequence[PodEntry]) -> str:
    """Return the attribute that widens the first column for long names. A character takes about 0.7% of a wide page."""
    longest = max(len(format_pod_name(pod)) for pod in pods)
    return f'style="--name-width:{min(max(round(0.7 * longest) + 3, 24), 46)}%"'


def _has_problem(pod: PodEntry) -> bool:
    return has_interference(pod) or bool(list_marks(pod))


def _is_pinned(pod: PodEntry) -> bool:
    return bool(get_exclusive_cpus(pod) or _list_memory_blocks(pod))


def _list_memory_blocks(pod: PodEntry) -> Sequence[BlockEntry]:
    """Return a pod's pinned memory. The blocks of its containers are part of a pod-level block, if there is one."""
    return pod["memory"] or [*container["memory"] for container in pod["containers"]]


def _render_table(columns: Sequence[str], rows: Sequence[str]) -> str:
    if not rows:
        return ""
    heads = "".join(f'<th scope="col" class="{name.lower()}-column">{name}</th>' for name in columns)
    return f'<table class="pods"><thead><tr>{heads}</tr></thead><tbody>{"".join(rows)}</tbody></table>'


def _render_cell(column: str, text: str, html: str | None = None) -> str:
    """Render a cell that is cut off at the end of its line. Its tooltip has the whole text."""
    return f'<td class="{column}-column" title="{safe(text)}">{safe(text) if html is None else html}</td>'


def _render_name_cell(pod: PodEntry, color: str = "") -> str:
    """Render a pod's name. If it does not fit, it loses its middle, because its end tells replicas apart."""
    name, swatch = format_pod_name(pod), f"{render_color_swatch(color)} " if color else ""
    text = safe(name)
    if len(name) > _MAX_WHOLE_NAME:
        split = max(len(pod["name"]) - _NAME_END, 1)
        start, end = pod["name"][:split], pod["name"][split:]
        namespace = f'<span class="namespace">{safe(pod["namespace"])}/</span>'  # on a phone, it has its own line
        text = f'<span class="name-start">{namespace}{safe(start)}</span>{safe(end)}'
    return f'<th scope="row" title="{safe(name)}">{swatch}{render_explain_link(pod, text)}</th>'


def _render_pinned_row(pod: PodEntry, color: str, cpus_by_numa_node: Mapping[int, CPUSet]) -> str:
    cpus, blocks = get_exclusive_cpus(pod), _list_memory_blocks(pod)
    nodes = [node for node, own in cpus_by_numa_node.items() if own & cpus]
    nodes += [*block["numa"] for block in blocks]
    exclusive_first = sorted(pod["containers"], key=lambda each: each["isolation"] != "container")
    containers = [(each, _describe_container(each, pod)) for each in exclusive_first]
    spans = (
        f"<span {_render_container_attributes(pod, each) if len(containers) > 1 else ''}>{safe(text)}</span>"
        for each, text in containers
    )
    return (
        f"<tr {render_search_attributes(pod, 'pinned')} {render_highlight_attributes(f'row {format_pod_name(pod)}', cpus)}>"
        + _render_name_cell(pod, color)
        + _render_cell("cpus", str(cpus) or "shared pool", None if cpus else '<span class="words">shared pool</span>')
        + _render_cell("numa", str(CPUSet.of(nodes)))
        + _render_cell("containers", ", ".join(text for _, text in containers), ", ".join(spans))
        + _render_cell("memory", _describe_memory(blocks))
        + f'<td class="state-column">{" ".join(_render_badges(pod))}</td></tr>'
    )


def _render_container_attributes(pod: PodEntry, container: ContainerEntry) -> str:
    cpus = CPUSet() if container["isolation"] == "host" else CPUSet.parse(container["cpus"])
    return render_highlight_attributes(f"row {format_pod_name(pod)} {container['name']}", cpus)


def _describe_container(container: ContainerEntry, pod: PodEntry) -> str:
    if container["isolation"] == "container":
        has_all = CPUSet.parse(container["cpus"]) == get_exclusive_cpus(pod)
        return container["name"] if has_all else f"{container['name']} ({container['cpus']})"
    return f"{container['name']} ({'pod pool' if container['isolation'] == 'pod' else 'shared'})"


def _describe_memory(blocks: Sequence[BlockEntry]) -> str:
    """List the sizes of pinned memory. They are not added up, because containers reuse an init container's memory."""
    ordered = sorted(blocks, key=lambda block: block["type"] != "memory")
    return ", ".join(f"{format_bytes(block['size'])} {block['type']}".removesuffix(" memory") for block in ordered)


def _render_unpinned_row(pod: PodEntry, *keywords: str) -> str:
    reason = pod["whyShared"] or next(filter(None, (each["whyShared"] for each in pod["containers"])), "")
    if "waiting" in pod:
        reason = pod["unplaced"]
    return (
        f"<tr {render_search_attributes(pod, *keywords)}>{_render_name_cell(pod)}{_render_cell('qos', pod['qos'])}"
        + _render_cell("reason", format_cause(reason).removeprefix(f"QoS class {pod['qos']}: "))
        + f'<td class="state-column">{" ".join(_render_badges(pod))}</td></tr>'
    )


def _render_badges(pod: PodEntry) -> Iterator[str]:
    """Yield what is known about a pod, most urgent first. The page's other sections say why something is not known."""
    for reading in pod["readings"].values():
        if reading["excess"]:
            yield _render_badge("bad", summarize_measurement(reading), "interference on the pod's exclusive CPUs")
    for mark in list_marks(pod):
        tone = "bad" if mark["severity"] == "error" else "warn"
        yield _render_badge(tone, mark["label"], format_cause(describe_finding(mark)))
    if pod["resize"] != "none":
        yield _render_badge("warn", f"resize {pod['resize']}", format_cause(pod["resizeMessage"]))
    if claimed := pod.get("claimedDevices"):
        text = format_count(len(claimed), "claimed device")
        yield f'<span class="soft" title="{safe(describe_claimed_devices(claimed))}">{text}</span>'
    if _has_problem(pod) or pod["resize"] != "none":
        return
    if {each["enforcement"] for each in pod["containers"]} - {None} == {"applied"}:
        yield _render_badge("good", "applied", "the kernel enforces the allocation")
    else:
        yield f'<span class="soft">{safe(get_idle_state(pod) or pod["phase"])}</span>'


def _render_badge(tone: str, text: str, explanation: str) -> str:
    return f'<span class="pill {tone}" title="{safe(explanation)}">{safe(text)}</span>'
