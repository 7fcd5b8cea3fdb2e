"""Renders the pods of the status page with one line each: the pinned pods, the waiting ones, and the shared ones."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from string.templatelib import Template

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
from pinfold.support.display.html_text import join

_EXPANDED_PODS = 32  # further pinned pods are collapsed
_NAME_END = 6  # characters that are never cut: a controller ends a pod's name with "-" and five random characters
_MAX_WHOLE_NAME = 16  # characters that fit even on a phone
_PINNED_COLUMNS = ("Pod", "CPUs", "NUMA", "Containers", "Memory", "State")
_SHARED_COLUMNS = ("Pod", "QoS", "Reason", "State")


def render_pods(status: Status, colors: Mapping[str, str]) -> Template:
    """Render the sections of pinned, waiting and shared pods. Pods with a problem come first, then the others by name."""
    pods = sorted(status["pods"], key=lambda pod: (not _has_problem(pod), format_pod_name(pod)))
    if not pods:
        return t'<section><h2>Pods</h2><p class="soft">No pods are admitted.</p></section>'
    numa = {node["node"]: CPUSet.parse(node["cpus"]) for node in status["numa"]}
    pinned = [_render_pinned_row(pod, colors.get(pod["uid"], ""), numa) for pod in pods if _is_pinned(pod)]
    waiting = [pod for pod in pods if "waiting" in pod]
    shared = [pod for pod in pods if not (_is_pinned(pod) or "waiting" in pod)]
    content = t'<p class="soft">No pod is pinned.</p>'
    if pinned:
        content = _render_table(_PINNED_COLUMNS, pinned[:_EXPANDED_PODS])
    if more := pinned[_EXPANDED_PODS:]:
        content += t'<details id="more-pods"><summary>{len(more)} more</summary>{_render_table(_PINNED_COLUMNS, more)}</details>'
    sections = t"<section {_size_name_column(pods)}><h2>Pinned pods ({len(pinned)})</h2>{content}</section>"
    if waiting:
        sections += (
            t"<section {_size_name_column(pods)}><h2>Waiting pods ({len(waiting)})</h2>"
            t'<p class="soft wrap">These pods start when they have their exclusive CPUs or NUMA memory.</p>'
            t"{_render_table(_SHARED_COLUMNS, _render_unpinned_rows(waiting))}</section>"
        )
    if shared:
        cpus = status["cpus"]["shared"]
        sections += (
            t'<section {_size_name_column(pods)}><details id="shared-pods">'
            t"<summary><h2>Shared pods ({len(shared)})</h2></summary>"
            t'<p class="soft wrap">These pods run on CPUs <span class="cpus">{cpus}</span>.</p>'
            t"{_render_table(_SHARED_COLUMNS, _render_unpinned_rows(shared, 'shared'))}</details></section>"
        )
    return sections


def _size_name_column(pods: Sequence[PodEntry]) -> Template:
    """Return the attribute that widens the first column for long names. A character takes about 0.7% of a wide page."""
    longest = max(len(format_pod_name(pod)) for pod in pods)
    return t'style="--name-width:{min(max(round(0.7 * longest) + 3, 24), 46)}%"'


def _has_problem(pod: PodEntry) -> bool:
    return has_interference(pod) or bool(list_marks(pod))


def _is_pinned(pod: PodEntry) -> bool:
    return bool(get_exclusive_cpus(pod) or _list_memory_blocks(pod))


def _list_memory_blocks(pod: PodEntry) -> Sequence[BlockEntry]:
    """Return a pod's pinned memory. The blocks of its containers are part of a pod-level block, if there is one."""
    return pod["memory"] or [*container["memory"] for container in pod["containers"]]


def _render_table(columns: Sequence[str], rows: Iterable[Template]) -> Template:
    heads = [t'<th scope="col" class="{name.lower()}-column">{name}</th>' for name in columns]
    return t'<table class="pods"><thead><tr>{heads}</tr></thead><tbody>{join(t"", rows)}</tbody></table>'


def _render_cell(column: str, text: str, html: Template | None = None) -> Template:
    """Render a cell that is cut off at the end of its line. Its tooltip has the whole text."""
    return t'<td class="{column}-column" title="{text}">{text if html is None else html}</td>'


def _render_name_cell(pod: PodEntry, color: str = "") -> Template:
    """Render a pod's name. If it does not fit, it loses its middle, because its end tells replicas apart."""
    name, swatch = format_pod_name(pod), t"{render_color_swatch(color)} " if color else ""
    text: Template | str = name
    if len(name) > _MAX_WHOLE_NAME:
        split = max(len(pod["name"]) - _NAME_END, 1)
        start, end = pod["name"][:split], pod["name"][split:]
        namespace = t'<span class="namespace">{pod["namespace"]}/</span>'  # on a phone, it has its own line
        text = t'<span class="name-start">{namespace}{start}</span>{end}'
    return t'<th scope="row" title="{name}">{swatch}{render_explain_link(pod, text)}</th>'


def _render_pinned_row(pod: PodEntry, color: str, cpus_by_numa_node: Mapping[int, CPUSet]) -> Template:
    cpus, blocks = get_exclusive_cpus(pod), _list_memory_blocks(pod)
    nodes = [node for node, own in cpus_by_numa_node.items() if own & cpus]
    nodes += [*block["numa"] for block in blocks]
    exclusive_first = sorted(pod["containers"], key=lambda each: each["isolation"] != "container")
    containers = [(each, _describe_container(each, pod)) for each in exclusive_first]
    spans = (
        t"<span {_render_container_attributes(pod, each) if len(containers) > 1 else ''}>{text}</span>"
        for each, text in containers
    )
    return (
        t"<tr {render_search_attributes(pod, 'pinned')} {render_highlight_attributes(f'row {format_pod_name(pod)}', cpus)}>"
        + _render_name_cell(pod, color)
        + _render_cell("cpus", str(cpus) or "shared pool", None if cpus else t'<span class="words">shared pool</span>')
        + _render_cell("numa", str(CPUSet.of(nodes)))
        + _render_cell("containers", ", ".join(text for _, text in containers), join(t", ", spans))
        + _render_cell("memory", _describe_memory(blocks))
        + t'<td class="state-column">{join(t" ", _render_badges(pod))}</td></tr>'
    )


def _render_container_attributes(pod: PodEntry, container: ContainerEntry) -> Template:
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


def _render_unpinned_rows(pods: Sequence[PodEntry], *keywords: str) -> Iterator[Template]:
    reasons = [pod["unplaced"] if "waiting" in pod else _get_sharing_reason(pod) for pod in pods]
    causes = {reason: format_cause(reason) for reason in set(reasons)}  # most pods have one of a few reasons
    for pod, reason in zip(pods, reasons, strict=True):
        cause = causes[reason].removeprefix(f"QoS class {pod['qos']}: ")
        yield (
            t"<tr {render_search_attributes(pod, *keywords)}>{_render_name_cell(pod)}{_render_cell('qos', pod['qos'])}"
            t'{_render_cell("reason", cause)}<td class="state-column">{join(t" ", _render_badges(pod))}</td></tr>'
        )


def _get_sharing_reason(pod: PodEntry) -> str:
    return pod["whyShared"] or next(filter(None, (each["whyShared"] for each in pod["containers"])), "")


def _render_badges(pod: PodEntry) -> Iterator[Template]:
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
        yield t'<span class="soft" title="{describe_claimed_devices(claimed)}">{text}</span>'
    if _has_problem(pod) or pod["resize"] != "none":
        return
    if {each["enforcement"] for each in pod["containers"]} - {None} == {"applied"}:
        yield _render_badge("good", "applied", "the kernel enforces the allocation")
    else:
        yield t'<span class="soft">{get_idle_state(pod) or pod["phase"]}</span>'


def _render_badge(tone: str, text: str, explanation: str) -> Template:
    return t'<span class="pill {tone}" title="{explanation}">{text}</span>'
