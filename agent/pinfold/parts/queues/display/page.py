"""The queue tree, the pending jobs and the resizes in progress as an HTML page.

For each queue and resource, a bar shows the allocated and reserved amounts, the quota, the fair share and the limit.
The page is rendered on the server, has no scripts and loads no external resources.
The light or dark theme follows the browser's preference.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from string.templatelib import Template
from urllib.parse import quote

from pinfold.checkpoints.formats.evictions import describe_pending_starts, encode_eviction
from pinfold.model.eviction import EvictionPhase
from pinfold.model.state import ResizeState
from pinfold.model.text.byte_sizes import format_compared_bytes
from pinfold.model.text.plurals import format_count, replace_cores_with_cpus
from pinfold.parts.queues.accounting.activity import ActiveResize, Activity
from pinfold.parts.queues.accounting.view import AccountantView
from pinfold.parts.queues.display.amounts import find_bar_scale, format_rounded
from pinfold.parts.queues.display.text import sync_lines, time_of_day, trouble_lines
from pinfold.parts.queues.rules.resize_admission import NOTHING, CPUMemory
from pinfold.parts.queues.values import RESOURCES, UNLIMITED, QueueShare, ResourceName, ResourceQuantities
from pinfold.support.display.html_text import Rendered, join, render

STYLE = """
*{box-sizing:border-box}
:root{color-scheme:light dark;--paper:#f4f6f9;--card:#fff;--ink:#18212b;--soft:#56616e;--line:#d5dce4;--accent:#0b61c4;
--track:#e6ebf1;--held:#5b9be6;--fixed:#1f5fae;--reserved:#f0a92b;--over:#d3302f;--quota:#17692f;--fair:#8e24aa;--limit:#18212b;
--good:#17692f;--good-bg:#dff3e4;--bad:#a3161c;--bad-bg:#fde7e7;--warn:#7a4b00;--warn-bg:#fdf0d5}
@media (prefers-color-scheme:dark){:root{--paper:#101419;--card:#181e25;--ink:#e7edf3;--soft:#9dabb9;--line:#2d3742;
--accent:#79b4ff;--track:#2a333d;--held:#3f7cc4;--fixed:#8fc0ff;--reserved:#e0a53a;--over:#ef5350;--quota:#7ee29a;--fair:#dd9bf2;
--limit:#f2f5f8;--good:#86dd9c;--good-bg:#14331d;--bad:#ff9c9c;--bad-bg:#43191c;--warn:#f3c979;--warn-bg:#3b2c0c}}
body{margin:0;background:var(--paper);color:var(--ink);font:15px/1.45 system-ui,-apple-system,'Segoe UI',Roboto,'DejaVu Sans',
sans-serif;-webkit-text-size-adjust:100%}
header,main,footer{max-width:1400px;margin:0 auto;padding:0 16px}
header{display:flex;flex-wrap:wrap;gap:4px 14px;align-items:baseline;padding-top:14px}
h1{font-size:20px;margin:0}h1 span{color:var(--soft);font-weight:400}h2{font-size:16px;margin:0 0 10px}h2:last-child{margin:0}
section{background:var(--card);border:1px solid var(--line);border-radius:10px;padding:14px 16px;margin:12px 0}
a{color:var(--accent)}.soft{color:var(--soft);font-weight:400}footer{padding-bottom:26px;font-size:13px;color:var(--soft)}
.pill{display:inline-block;border-radius:99px;padding:1px 10px;font-size:13px;font-weight:600;background:var(--line)}
.good{background:var(--good-bg);color:var(--good)}.bad{background:var(--bad-bg);color:var(--bad)}
.warn{background:var(--warn-bg);color:var(--warn)}
.facts,.legend{display:flex;flex-wrap:wrap;gap:2px 20px;padding:0;margin:8px 0 0;list-style:none;font-size:14px}
.legend{margin:0 0 10px;font-size:13px;gap:4px 16px}.legend li{display:flex;gap:6px;align-items:center}
.trouble{border-color:var(--bad);border-left-width:5px}.trouble ul{margin:0;padding-left:20px}.trouble li{overflow-wrap:anywhere}
.row{display:grid;grid-template-columns:minmax(190px,1.1fr) repeat(var(--columns),minmax(190px,1.6fr));gap:4px 18px;
padding:7px 0;border-top:1px solid var(--line);align-items:center}
.head{border-top:0;padding:0 0 4px;font-size:12px;color:var(--soft);font-weight:600}
summary{cursor:pointer;list-style:none}summary::-webkit-details-marker{display:none}
summary .name::before{content:"▸ ";color:var(--soft)}details[open]>summary .name::before{content:"▾ "}
summary .name{font-weight:600}summary:focus-visible{outline:2px solid var(--accent);border-radius:3px}
.name{padding-left:calc(var(--depth)*18px);overflow-wrap:anywhere}div.row>.name{padding-left:calc(var(--depth)*18px + 16px)}
.name .pill{font-size:11px;padding:0 7px;margin-left:4px}
.cell{min-width:0;display:block}.says b{display:none}
.says{display:block;font-size:12px;color:var(--soft);font-variant-numeric:tabular-nums}
.bar{display:block;position:relative;height:14px;background:var(--track);border-radius:3px;margin:3px 0}
.bar.none{opacity:.45}.bar i{position:absolute;top:0;bottom:0;left:0}
.bar i.held,.key.held{background:var(--held)}.bar i.held{min-width:3px;border-radius:3px 0 0 3px}
.bar i.over,.key.over{background:var(--over)}
.bar i.fixed,.key.fixed{background:var(--fixed)}.bar i.fixed{top:auto;height:5px;border-radius:0 0 0 3px}
.bar i.reserved,.key.reserved{background:repeating-linear-gradient(135deg,var(--reserved) 0 4px,transparent 4px 7px)}
.bar i.mark{top:-3px;bottom:-3px;width:0;margin-left:-1px;border-left:2px solid}
.bar i.quota{border-color:var(--quota)}.bar i.fair{border-color:var(--fair);border-left-style:dotted;border-left-width:3px}
.bar i.limit{border-color:var(--limit);border-left-width:3px;margin-left:-3px}
.key{display:inline-block;width:14px;height:12px;border-radius:2px}
.key.quota,.key.fair,.key.limit{width:0;border-left:2px solid var(--quota);border-radius:0;height:15px}
.key.fair{border-left:3px dotted var(--fair)}.key.limit{border-left:3px solid var(--limit)}
table{border-collapse:collapse;width:100%;font-size:14px}
th,td{text-align:left;padding:4px 12px 4px 0;border-top:1px solid var(--line)}
th{border-top:0;font-size:12px;color:var(--soft)}td{overflow-wrap:anywhere}
.note{margin:-6px 0 6px;font-size:13px;color:var(--soft)}
@media (max-width:760px){thead{display:none}tr{display:block;padding:6px 0;border-top:1px solid var(--line)}
td{display:inline-block;border:0;padding:0 12px 0 0;font-size:13px}td:empty{display:none}
td:first-child{display:block;font-size:14px;font-weight:600}td+td::before{content:attr(data-name) " ";color:var(--soft)}
header,main,footer{padding-left:10px;padding-right:10px}section{padding:12px}}
@media (max-width:760px){.row{grid-template-columns:1fr}.head{display:none}.cell{padding-left:16px}.says b{display:inline}}
""".strip().replace("\n", "")


HEADERS: Mapping[str, str] = frozendict(
    {
        "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'",
        "Referrer-Policy": "no-referrer",
        "X-Frame-Options": "DENY",
    }
)
REFRESH_SECONDS = 15
_OPEN_DEPTH = 2  # levels that are expanded initially
_MAX_LISTED = 50
_UNITS = (", CPUs", "", ", devices")  # shown in the column header instead of in every cell
_RESIZE_NOTE = (
    t"A pod is charged at the larger of its old and new size until its resize completes. "
    t"An infeasible resize is charged at the old size."
)
_FAILED_RESIZES = (ResizeState.INFEASIBLE, ResizeState.ERROR)
_NO_ACTIVITY = Activity()


def render_page(view: AccountantView, activity: Activity = _NO_ACTIVITY, node_page: str = "") -> Rendered:
    """Render the complete HTML document.

    node_page: the URL of the status page of the agent that hosts the accountant, if any.
    """
    link = t'<a href="{node_page}">Node status</a>' if node_page else ""
    shard = f"?shard={quote(view.part.name)}" if view.part.others else ""
    if view.part.others:
        activity = replace(activity, resizes=tuple(each for each in activity.resizes if each.queue in view.shares))
    parts = [
        _render_summary(view, activity),
        _render_problems(view),
        _render_queues(view),
        _render_pending_jobs(activity),
        _render_resizes(activity),
        _render_evictions(activity),
        _render_reservations(view),
    ]
    moment = datetime.fromtimestamp(view.capture.taken, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    return render(
        t'<!doctype html>\n<html lang="en"><head><meta charset="utf-8">'
        t'<meta name="viewport" content="width=device-width,initial-scale=1">'
        t'<meta http-equiv="refresh" content="{REFRESH_SECONDS}"><title>Queues · pinfold</title>'
        t"<style>{Template(STYLE)}</style></head>"
        t'<body><header><h1>Queues <span>pinfold</span></h1><span class="soft">as of {moment}</span>{link}</header>'
        t"<main>{parts}</main>"
        t'<footer>See also: <a href="v1/queues{shard}">JSON</a> · <a href="metrics">metrics</a> · '
        t'<a href="readyz?verbose">health</a>. This page is read-only.</footer></body></html>\n'
    )


def _render_summary(view: AccountantView, activity: Activity) -> Template:
    taken = view.capture
    stale = len(taken.stale_since)
    pills = []
    if taken.complete or (taken.is_alone and taken.outdated_since is None):
        pills.append(t'<span class="pill good">every node accounted for</span>')
    elif taken.outdated_since is not None:
        pills.append(t'<span class="pill bad">not in sync: the API server is unreachable</span>')
    elif taken.missing:
        pills.append(
            t'<span class="pill bad">{format_count(len(taken.missing), "node has", "nodes have")} not reported</span>'
        )
    elif view.from_status:
        pills.append(t'<span class="pill warn">no node reports: allocations are from Queue.status</span>')
    else:
        pills.append(t'<span class="pill warn">waiting for nodes</span>')
    if stale:
        pills.append(t'<span class="pill warn">{format_count(stale, "stale node")}, still charged</span>')
    if view.violations:
        pills.append(
            t'<span class="pill bad">{format_count(len(view.violations), "limit or quota", "limits or quotas")} exceeded</span>'
        )
    totals = [
        t"{resource} <b>{format_rounded(resource, amount)}</b>"
        for resource, amount in zip(RESOURCES, view.total, strict=True)
    ]
    facts = [
        t"Total capacity: {join(t', ', totals)}",
        t"Queues: <b>{len(view.shares)}</b>",
        t"Nodes: <b>{len(taken.nodes)}</b>",
        t"Reservations: <b>{len(taken.ledger.coming())}</b>",
        t'<a href="#pending">Pending jobs</a>: <b>{len(activity.pending_jobs)}</b>',
        t'<a href="#resizes">Resizes in progress</a>: <b>{len(activity.resizes)}</b>',
    ]
    if (unqueued := view.snapshot.unknown.get("")) is not None:
        facts.append(t"Pods in no queue: <b>{unqueued.pods}</b>")
    if view.part.shard is not None:
        others = [t'<a href="?shard={quote(name)}">{name}</a>' for name in view.part.others]
        facts.insert(0, t"Shard: <b>{view.part.name}</b>" + (t" (others: {join(t', ', others)})" if others else t""))
    items = [t"<li>{fact}</li>" for fact in facts]
    return t'<section aria-label="Summary">{join(t" ", pills)}<ul class="facts">{items}</ul></section>'


def _render_problems(view: AccountantView) -> Template:
    warnings = (*view.capture.objects.unknown_keys, *view.capture.objects.warnings)
    harmless = {str(warning) for warning in warnings if not warning.is_problem}
    snapshot = view.snapshot
    remarks = tuple(remark for remark in snapshot.remarks if remark not in harmless)
    # Pods in no queue are not a problem, so only the summary counts them.
    unknown = {queue: totals for queue, totals in snapshot.unknown.items() if queue}
    lines = list(trouble_lines(replace(snapshot, remarks=remarks, unknown=unknown), view.violations))
    lines += sync_lines(view)
    if not lines:
        return t""
    more = len(lines) - _MAX_LISTED
    items = [t"<li>{line}</li>" for line in lines[:_MAX_LISTED]]
    items += [t"<li>and {more} more: see JSON</li>"] if more > 0 else []
    return t'<section class="trouble"><h2>Problems</h2><ul>{items}</ul></section>'


def _render_queues(view: AccountantView) -> Template:
    if not view.shares:
        return t"<section><h2>Queues</h2><p>No queues found.</p></section>"
    shown = [
        position
        for position in range(len(RESOURCES))
        if any(_is_resource_used(each, position) for each in view.shares.values())
    ]
    shown = shown or [0]
    head = [t"<span>{RESOURCES[position]}{_UNITS[position]}</span>" for position in shown]
    legend = (
        t'<ul class="legend"><li><i class="key held"></i>allocated</li><li><i class="key fixed"></i>non-preemptible</li>'
        t'<li><i class="key reserved"></i>reserved by admitted resizes</li><li><i class="key over"></i>over limit or quota</li>'
        t'<li><i class="key quota"></i>quota</li><li><i class="key fair"></i>fair share</li>'
        t'<li><i class="key limit"></i>limit</li>'
        t'<li class="soft">a bar without a limit ends at the total capacity</li></ul>'
    )
    rows = join(t"", _render_tree_rows(view, shown))
    return (
        t'<section style="--columns:{len(shown)}"><h2>Queues</h2>{legend}<div class="tree">'
        t'<div class="row head"><span>queue, priority</span>{head}</div>{rows}</div></section>'
    )


def _is_resource_used(share: QueueShare, resource_index: int) -> bool:
    queue = share.queue
    amounts = (share.allocated, share.request, share.fair_share, queue.deserved, queue.limit)
    return any(amount[resource_index] > 0 for amount in amounts)


def _render_tree_rows(view: AccountantView, resource_indexes: list[int]) -> Iterator[Template]:
    """Yield the collapsible rows of the queue tree. Uses a stack instead of recursion, because a tree can be deep."""
    tree = view.tree
    stack: list[tuple[str, int] | None] = [(name, 0) for name in reversed(tree.children.get("", ()))]
    while stack:
        top = stack.pop()
        if top is None:
            yield t"</details>"
            continue
        name, depth = top
        row = _render_queue_row(view, name, depth, resource_indexes)
        if tree.is_leaf(name):
            yield t'<div class="row">{row}</div>'
            continue
        yield t'<details{" open" if depth < _OPEN_DEPTH else ""}><summary class="row">{row}</summary>'
        stack.append(None)
        stack += [(child, depth + 1) for child in reversed(tree.children.get(name, ()))]


def _render_queue_row(view: AccountantView, name: str, depth: int, resource_indexes: list[int]) -> Template:
    share = view.shares[name]
    title = t"{name}"
    if share.queue.display_name and share.queue.display_name != name:
        title = t'{share.queue.display_name} <span class="soft">{title}</span>'
    mark = t'<span class="pill warn">partly stale</span>' if name in view.stale else ""
    priority = t'<span class="soft">{share.queue.priority}</span>'
    reserved = view.reserved.get(name, NOTHING)
    cells = [_render_resource_cell(view, share, position, reserved) for position in resource_indexes]
    return t'<span class="name" style="--depth:{min(depth, 12)}">{title} {priority}{mark}</span>{cells}'


def _render_resource_cell(
    view: AccountantView, share: QueueShare, resource_index: int, reserved: CPUMemory
) -> Template:
    resource, queue = RESOURCES[resource_index], share.queue
    held, fixed = share.allocated[resource_index], share.allocated_non_preemptible[resource_index]
    quota, fair, limit = queue.deserved[resource_index], share.fair_share[resource_index], queue.limit[resource_index]
    coming = float(reserved[resource_index]) if resource_index < len(reserved) else 0.0
    full = find_bar_scale(share, resource_index, view.total, coming)
    over = any(each.queue == queue.name and each.resource is resource for each in view.violations)
    says = _format_bar_caption(resource, held, quota, fair, limit)
    bar = t'<span class="bar none"></span>'
    if full > 0:
        bar = _render_bar(full, held, fixed, coming, quota, fair, limit, exceeds_bound=over, caption=says)
    return t'<span class="cell">{bar}<span class="says"><b>{resource}</b> {says}</span></span>'


def _render_bar(
    scale_max: float,
    allocated: float,
    non_preemptible: float,
    reserved: float,
    quota: float,
    fair_share: float,
    limit: float,
    *,
    exceeds_bound: bool,
    caption: str,
) -> Template:
    def format_css_percentage(amount: float) -> str:
        return f"{min(100.0, max(0.0, amount / scale_max * 100)):.4g}%"

    kind = "held over" if exceeds_bound else "held"
    parts = [t'<i class="{kind}" style="width:{format_css_percentage(allocated)}"></i>'] if allocated > 0 else []
    if non_preemptible > 0:
        parts.append(t'<i class="fixed" style="width:{format_css_percentage(non_preemptible)}"></i>')
    if reserved > 0:
        parts.append(
            t'<i class="reserved" style="left:{format_css_percentage(allocated)};width:{format_css_percentage(reserved)}"></i>'
        )
    for kind, amount in (("quota", quota), ("fair", fair_share), ("limit", limit)):
        if amount != UNLIMITED and (amount > 0 or kind == "limit"):
            parts.append(t'<i class="mark {kind}" style="left:{format_css_percentage(amount)}"></i>')
    return t'<span class="bar" role="img" aria-label="{caption}">{parts}</span>'


def _format_bar_caption(resource: ResourceName, allocated: float, quota: float, fair_share: float, limit: float) -> str:
    allocated_text, quota_text, fair_share_text, limit_text = (
        "∞" if amount == UNLIMITED else format_rounded(resource, amount, cpu_unit="", gpu_unit="")
        for amount in (allocated, quota, fair_share, limit)
    )
    return f"{allocated_text} · quota {quota_text} · fair share {fair_share_text} · limit {limit_text}"


def _render_pending_jobs(activity: Activity) -> Template:
    jobs = activity.pending_jobs
    rows = [
        (
            job.name,
            job.queue,
            f"{len(job.pods) - len(job.held)} of {len(job.pods)}",
            _format_amounts(job.pending),
            f"{job.priority}, {'preemptible' if job.preemptible else 'non-preemptible'}",
            replace_cores_with_cpus(job.hindrance),
        )
        for job in jobs[:_MAX_LISTED]
    ]
    note = t"Oldest first. <code>pinfold queues reclaim</code> shows why a job waits."
    table = _render_table(("job", "queue", "pending pods", "requests", "priority", ""), rows, len(jobs), note)
    return t'<section id="pending"><h2>Pending jobs ({len(jobs)})</h2>{table}</section>'


def _render_resizes(activity: Activity) -> Template:
    resizes = activity.resizes
    rows = [
        (
            each.pod,
            each.queue,
            each.node,
            t'<span class="pill {"bad" if each.state in _FAILED_RESIZES else "warn"}">{each.state}</span>',
            _format_size_change(each),
            _format_amounts(each.charged),
        )
        for each in resizes[:_MAX_LISTED]
    ]
    table = _render_table(("pod", "queue", "node", "state", "change", "charged"), rows, len(resizes), _RESIZE_NOTE)
    return t'<section id="resizes"><h2>Resizes in progress ({len(resizes)})</h2>{table}</section>'


def _format_size_change(resize: ActiveResize) -> str:
    """Format the old and the new total of each resource that changes. The result is "" if the old size is unknown."""
    if (old := resize.old) is None:
        return ""
    new, changes = resize.new, []
    if old.cpu_millis != new.cpu_millis:
        changes.append([format_rounded(ResourceName.CPU, each.cpu_millis) for each in (old, new)])
    if old.memory_bytes != new.memory_bytes:
        changes.append(format_compared_bytes([old.memory_bytes, new.memory_bytes]))
    return ", ".join(map(" → ".join, changes)) or "same totals"


def _render_evictions(activity: Activity) -> Template:
    if not (evictions := activity.evictions):
        return t""
    rows = [
        (
            each.pod,
            each.queue,
            t'{each.reclaimer} <span class="soft">{each.reclaimer_queue}</span>',
            time_of_day(each.decided_seconds),
            t'<span class="pill{"" if each.phase is EvictionPhase.FINISHED else " warn"}">{each.phase}</span>',
            t'<b>{each.rule}</b> <span class="soft">{replace_cores_with_cpus(each.message)}</span>'
            + join(t"", (t"<br>{line}" for line in describe_pending_starts(encode_eviction(each)))),
        )
        for each in evictions[::-1][:_MAX_LISTED]
    ]
    note = t"Newest first. An evicted pod waits like any pending pod."
    table = _render_table(("pod", "queue", "evicted for", "at", "state", "rule"), rows, len(evictions), note)
    return t'<section id="evictions"><h2>Evictions ({len(evictions)})</h2>{table}</section>'


def _render_reservations(view: AccountantView) -> Template:
    reservations = view.capture.ledger.coming()
    if not reservations:
        return t""
    rows = [
        (
            each.pod,
            each.queue,
            format_rounded(ResourceName.CPU, each.held.cpu_millis),
            format_rounded(ResourceName.MEMORY, each.held.memory_bytes),
            time_of_day(each.expires),
        )
        for each in sorted(reservations.values(), key=lambda each: each.expires)[:_MAX_LISTED]
    ]
    note = t"Growth that the webhook has admitted, and that no node has reported yet."
    table = _render_table(("pod", "queue", "cpu", "memory", "expires at"), rows, len(reservations), note)
    return t"<section><h2>Pending resize reservations ({len(reservations)})</h2>{table}</section>"


def _format_amounts(amounts: ResourceQuantities) -> str:
    return ", ".join(format_rounded(*each) for each in zip(RESOURCES, amounts, strict=True) if each[1])


def _render_table(
    columns: Sequence[str], rows: Sequence[Sequence[Template | str]], total: int, note: Template
) -> Template:
    """Render the first rows of a list of `total` items, if there are any."""
    if not rows:
        return t""
    head = [t"<th>{name}</th>" for name in columns]
    cells = ([t'<td data-name="{name}">{cell}</td>' for name, cell in zip(columns, row, strict=True)] for row in rows)
    body = [t"<tr>{each}</tr>" for each in cells]
    more = t'<p class="soft">and {total - len(rows)} more</p>' if total > len(rows) else ""
    return t'<p class="note">{note}</p><table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>{more}'
