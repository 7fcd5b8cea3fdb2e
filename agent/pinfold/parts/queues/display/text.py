"""Queue results as terminal text: the queue tree, and the reasons for a decision line by line.

`width` is the number of columns that the tree must fit in. With None, the tree has all its columns.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import UTC, datetime
from functools import wraps

from pinfold.model.pod import CPU, MEMORY, Pod
from pinfold.model.text.kubelet_texts import write_sentences
from pinfold.model.text.plurals import format_count, replace_cores_with_cpus
from pinfold.parts.queues.accounting.view import AccountantView
from pinfold.parts.queues.display.amounts import find_bar_scale, format_rounded
from pinfold.parts.queues.rules.capacity import BoundViolation
from pinfold.parts.queues.rules.derivation import QueueRule, QueueStep
from pinfold.parts.queues.rules.fair_share import FairShares
from pinfold.parts.queues.rules.quantities import summed
from pinfold.parts.queues.rules.resize_admission import NOTHING, CPUMemory, ResizeAnswer
from pinfold.parts.queues.rules.tree import QueueProblem, QueueTree
from pinfold.parts.queues.simulator.cycle import EventKind, JobAnswer, SimulatedEvent
from pinfold.parts.queues.simulator.reasons import SHORTENED, Precedence, amounts_text
from pinfold.parts.queues.simulator.reclaim_search import ReclaimProposal, VictimPiece
from pinfold.parts.queues.simulator.room import JobPod
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.simulator.simulation import SimulationOutcome
from pinfold.parts.queues.simulator.snapshot import Snapshot
from pinfold.parts.queues.simulator.turns import Work
from pinfold.parts.queues.values import (
    RESOURCES,
    ZERO,
    QueueShare,
    QueueShares,
    ResourceName,
    ResourceQuantities,
    UncheckedConstraint,
)
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.support.display.table import Cell, FittedTable, TableLayout, Tone, fit_table

_BAR, _BRIEF_BAR = 20, 10  # the width of a bar, in characters
_MAX_CANDIDATES = 10  # candidate queues shown in a reclaim result
_HEAD = ("QUEUE", "PRIORITY", "RESOURCE", "")
_AMOUNTS = ("ALLOCATED", "NON-PREEMPTIBLE", "REQUESTED", "QUOTA", "FAIR SHARE", "LIMIT")
_LAYOUT = TableLayout(
    optional=("NON-PREEMPTIBLE", "", "PRIORITY", "REQUESTED", "FAIR SHARE"),
    names=("QUEUE",),
    empty="",
    header=Tone.PLAIN,
)
_LEGEND = frozendict(
    {
        "": "bars, up to the limit or the capacity: # allocated, | fair share",
        "NON-PREEMPTIBLE": "NON-PREEMPTIBLE: the part of ALLOCATED that cannot be preempted",
        "RESERVED": "RESERVED: admitted resizes that no node has reported yet",
    }
)


def _in_cpus[**P](format_lines: Callable[P, Iterator[str]]) -> Callable[P, Iterator[str]]:
    """Decorate a function whose lines quote the messages of queues and nodes, so that they count CPUs as the tables do."""

    @wraps(format_lines)
    def format_lines_in_cpus(*args: P.args, **kwargs: P.kwargs) -> Iterator[str]:
        return (replace_cores_with_cpus(write_sentences(line)) for line in format_lines(*args, **kwargs))

    return format_lines_in_cpus


def part_lines(part: Part) -> Iterator[str]:
    """Yield a line that names the SchedulingShard that a result applies to, if the cluster has shards."""
    if part.shard is not None:
        others = f"; other shards: {', '.join(part.others)} (select one with --shard)" if part.others else ""
        yield f"shard {part.name}{others}"


def status_lines(snapshot: Snapshot, found: Iterable[BoundViolation], *, width: int | None = None) -> Iterator[str]:
    """Yield the queue tree, followed by any problems."""
    yield from overview_lines(snapshot, width=width)
    yield from trouble_lines(snapshot, found)


def overview_lines(
    snapshot: Snapshot, reserved: Mapping[str, CPUMemory] | None = None, *, width: int | None = None
) -> Iterator[str]:
    """Yield the total capacity, a legend and the queue tree.

    reserved: the amounts reserved for admitted resizes, by queue.
    """
    total = ", ".join(
        f"{resource} {format_rounded(resource, amount)}"
        for resource, amount in zip(RESOURCES, snapshot.total, strict=True)
    )
    yield f"total capacity: {total}" + (
        "; allocations are from Queue.status because the input has no pods" if snapshot.from_status else ""
    )
    table = _build_tree_table(snapshot.tree, snapshot.shares, reserved, width, snapshot.total)
    if legend := [text for head, text in _LEGEND.items() if head in table.heads]:
        yield "; ".join(legend)
    yield ""
    yield from table.lines


@_in_cpus
def trouble_lines(snapshot: Snapshot, found: Iterable[BoundViolation]) -> Iterator[str]:
    """Yield lines for exceeded limits and quotas, pods that count against no queue, rejected objects and notes."""
    for violation in found:
        yield f"over: {violation}"
    for name, totals in snapshot.unknown.items():
        foreign = snapshot.part.shard is not None and any(each.name == name for each in snapshot.part.whole.queues)
        where = (
            f"queue {name}, which {'belongs to another shard' if foreign else 'does not exist'}" if name else "no queue"
        )
        yield f"uncharged: {format_count(totals.pods, 'pod')} in {where}"
    yield from input_lines(snapshot)


@_in_cpus
def input_lines(snapshot: Snapshot) -> Iterator[str]:
    """Yield a line for each rejected object, with its file and the remedy, and the notes."""
    for problem in snapshot.problems:
        files = f"{', '.join(problem.files)}: " if isinstance(problem, QueueProblem) and problem.files else ""
        remedy = f" ({problem.hint})" if problem.hint else ""
        yield f"rejected: {files}{problem}{remedy}"
    for remark in snapshot.remarks:
        yield f"note: {remark}"


def order_lines(found: Iterable[Precedence]) -> Iterator[str]:
    """Yield the scheduling order of sibling queues, with the deciding criterion for each pair."""
    found = list(found)
    if not found:
        yield "no scheduling order to show: it requires at least two sibling queues with pending jobs"
    for each in found:
        of = f"under {each.parent}" if each.parent else "top level"
        order = each.order
        yield f"{of}: {each.first} before {each.second} by {order.rule} ({order.left:g}, {order.right:g})"


def fair_share_lines(tree: QueueTree, shares: QueueShares, fair: FairShares, name: str) -> Iterator[str]:
    """Yield the derivation of the fair share of a queue and its ancestors, from the root down."""
    for queue in reversed(tree.path(name)):
        share, divided = shares[queue.name], f"in {queue.parent}" if queue.parent else "in the cluster"
        for position, (resource, steps) in enumerate(zip(RESOURCES, fair.phases(tree, queue.name), strict=True)):

            def format_in_unit(amount: float, resource_name: ResourceName = resource) -> str:
                return format_rounded(resource_name, amount)

            given = [dict(step.amounts) for step in steps]
            quota, over_quota, left_over = (format_in_unit(each["given"]) for each in given)
            fair_share, of = (format_in_unit(given[0][key]) for key in ("fair share", "of"))
            usage = "".join(f", {label} {value:g}" for label, value in steps[1].values)
            reduced = steps[0].rule is QueueRule.DESERVED_BY_PRIORITY
            yield (
                f"queue {queue.name}, {resource}: fair share {fair_share} of {of} {divided}"
                f" = quota {quota} + over-quota {over_quota} + rounding remainder {left_over}"
                f" (requested {format_in_unit(share.request[position])}, quota {format_in_unit(queue.deserved[position])},"
                f" limit {format_in_unit(queue.limit[position])},"
                f" over-quota weight {queue.over_quota_weight[position]:g}{usage})"
                + ("; quotas exceed the capacity and are assigned by priority" if reduced else "")
            )


def tree_lines(
    tree: QueueTree,
    shares: QueueShares,
    reserved: Mapping[str, CPUMemory] | None = None,
    *,
    width: int | None = None,
    total: ResourceQuantities = ZERO,
) -> Iterator[str]:
    """Yield a table with a row for each queue and resource that has an allocation, a request, a quota or a limit.

    The RESERVED column appears only if something is reserved.

    total: the total capacity, which is the scale of the bars of unlimited queues.
    """
    yield from _build_tree_table(tree, shares, reserved, width, total).lines


def _build_tree_table(
    tree: QueueTree,
    shares: QueueShares,
    reserved: Mapping[str, CPUMemory] | None,
    width: int | None,
    total: ResourceQuantities,
) -> FittedTable:
    amounts = (*_AMOUNTS[:2], "RESERVED", *_AMOUNTS[2:]) if reserved else _AMOUNTS
    heads = (*_HEAD, *amounts)
    rows: list[tuple[str | Cell, ...]] = []
    for name, depth in _walk_depth_first(tree, "", 0):
        share, first = shares[name], True
        for position, resource in enumerate(RESOURCES):
            if not _is_resource_shown(share, position):
                continue
            label = ("  " * depth + name, str(share.queue.priority)) if first else ("", "")
            cells = _format_amount_cells(share, resource, position)
            if reserved:
                cells = (*cells[:2], _format_reserved(reserved.get(name, NOTHING), resource, position), *cells[2:])
            bar = Cell(
                _draw_allocation_bar(share, position, total, _BAR),
                brief=_draw_allocation_bar(share, position, total, _BRIEF_BAR),
            )
            rows.append((*label, resource.value, bar, *cells))
            first = False
        if first:
            rows.append(("  " * depth + name, str(share.queue.priority), *[""] * (len(heads) - 2)))
    return fit_table(heads, rows, width, _LAYOUT)


def _walk_depth_first(tree: QueueTree, parent: str, depth: int) -> Iterator[tuple[str, int]]:
    """Yield each queue with its depth, depth first. Uses a stack instead of recursion, because a tree can be deep."""
    stack = [(name, depth) for name in reversed(tree.children.get(parent, ()))]
    while stack:
        name, level = stack.pop()
        yield name, level
        stack += [(child, level + 1) for child in reversed(tree.children.get(name, ()))]


def _is_resource_shown(share: QueueShare, resource_index: int) -> bool:
    if share.allocated[resource_index] > 0 or share.request[resource_index] > 0 or share.fair_share[resource_index] > 0:
        return True
    return share.queue.deserved[resource_index] > 0 or share.queue.limit[resource_index] > 0


def _format_amount_cells(share: QueueShare, resource: ResourceName, resource_index: int) -> tuple[str, ...]:
    columns = (
        share.allocated,
        share.allocated_non_preemptible,
        share.request,
        share.queue.deserved,
        share.fair_share,
        share.queue.limit,
    )
    return tuple(format_rounded(resource, amounts[resource_index]) for amounts in columns)


def _format_reserved(amounts: CPUMemory, resource: ResourceName, resource_index: int) -> str:
    """Format a reserved amount. The result is blank for GPUs, because only CPU and memory can be resized."""
    return format_rounded(resource, amounts[resource_index]) if resource_index < len(amounts) else ""


def _draw_allocation_bar(share: QueueShare, resource_index: int, total: ResourceQuantities, length: int) -> str:
    """Draw the allocation and the fair share as a bar. Any allocation has at least one cell."""
    held, fair = share.allocated[resource_index], share.fair_share[resource_index]
    if (full := find_bar_scale(share, resource_index, total)) <= 0:
        return "." * length
    cells = max(round(held / full * length), 1) if held > 0 else 0
    drawn = ["#"] * cells + ["."] * (length - cells)
    if fair > 0:
        drawn[min(length - 1, max(round(fair / full * length), min(cells, 1)))] = "|"
    return "".join(drawn)


@_in_cpus
def resize_lines(answer: ResizeAnswer, old: Pod | None = None, new: Pod | None = None) -> Iterator[str]:
    """Yield the result of a resize check, the pod's old and new requests, and every limit and quota that was compared."""
    yield ("admitted: " if answer.allowed else "") + answer.message
    if old is not None and new is not None:
        before = pod_requests(old, SizingOptions())
        after = pod_requests(new, SizingOptions())
        sizes = (f"{name} {before.get(name, 0)} -> {after[name]}" for name in (CPU, MEMORY) if name in after)
        yield f"  the pod's requests: {', '.join(sizes) or 'none'}"
    if answer.delta:
        yield "  growth: " + ", ".join(f"{name} {amount}" for name, amount in sorted(answer.delta.items()))
    if answer.group is not None:
        kind = "preemptible" if answer.preemptible else "non-preemptible"
        yield f"  pod group {answer.group.name}, queue {answer.group.queue or '(none)'}, {kind}"
    yield from _format_steps(answer.steps)


_DECISIONS = frozendict(
    {
        EventKind.ALLOCATED: "the job fits without evictions",
        EventKind.CONSOLIDATED: "the job fits if running pods move to other nodes",
        EventKind.RECLAIMED: "reclaim",
        EventKind.PREEMPTED: "preempt lower-priority pods in the job's queue",
    }
)


@_in_cpus
def answer_lines(answer: JobAnswer) -> Iterator[str]:
    """Yield the scheduler's decision for a job in the next cycle, with the reasons."""
    job, event = answer.job, answer.event
    pods = Work(job).next_pods()
    asked = amounts_text(summed(pod.amounts for pod in pods)) or "nothing"
    own = [each.constraint for each in answer.ignored if job.name in each.jobs]
    if UncheckedConstraint.RESOURCE_CLAIMS in own and not any(pod.needs.dra_gpus for pod in pods):
        asked += " besides its resource claims"
    waiting = format_count(len(job.waiting), "pending pod")
    wants = f"requests {asked} to start {len(pods)} of {waiting}" if pods else "has no pod that can be scheduled"
    yield f"{job.name} in queue {job.queue or '(none)'} {wants}" if job.pods else f"{job.name} has no pods"
    for kind, why in answer.refused.items():
        if event is None or kind is not event.kind:  # otherwise the reason applies to the job's remaining pods
            yield f"not {kind}: {why}"
    if answer.proposal is not None:
        yield from reclaim_lines(job.name, answer.proposal)
    yield from _format_victims(answer.victims, {} if event is None else event.moves)
    yield from (f"not checked: {each}" for each in answer.ignored)
    if event is None:
        yield f"decision: not scheduled: {answer.reason}"
        return
    nodes = ", ".join(dict.fromkeys(filter(None, event.nodes)))
    late = f"; {answer.reason}" if answer.reason else ""
    late += f"; not checked: {', '.join(own)}" if own else ""
    yield f"decision: {_DECISIONS[event.kind]}" + (f"; on {nodes}" if nodes else "") + late


def _format_victims(victims: Iterable[VictimPiece], destination_nodes: Mapping[str, str]) -> Iterator[str]:
    """Yield one line for each job whose pods are evicted or moved.

    destination_nodes: the destination node of each moved pod, by pod name.
    """
    given: dict[tuple[str, str, str], list[JobPod]] = {}
    for piece in victims:
        for pod in piece.pods:
            given.setdefault(
                ("moves" if pod.name in destination_nodes else "victim", piece.job.name, piece.job.queue), []
            ).append(pod)
    for (what, name, queue), pods in given.items():
        count = f"{len(pods)} pods of " if len(pods) > 1 else ""
        where = ", ".join(dict.fromkeys(pod.node for pod in pods if pod.node))
        to = ", ".join(dict.fromkeys(destination_nodes[pod.name] for pod in pods if pod.name in destination_nodes))
        line = f"{what}: {count}{name} of queue {queue}, {amounts_text(summed(pod.amounts for pod in pods))}"
        yield line + (f", on {where}" if where else "") + (f", to {to}" if to else "")


def reclaim_lines(job: str, proposal: ReclaimProposal) -> Iterator[str]:
    """Yield each reclaim rule that was checked for a job, with its values."""
    yield f"{job} is eligible to reclaim: " + ("yes" if proposal.decision.gate.allowed else "no")
    yield from _format_steps(proposal.decision.gate.steps)
    gives = {name: _is_reclaimable(proposal, name) for name in proposal.candidates}
    shown = set[str]()
    for name in sorted(gives, key=lambda each: not gives[each])[:_MAX_CANDIDATES]:
        rejection, steps = proposal.refusals.get(name), proposal.candidates[name].steps
        yield f"queue {name}: " + ("reclaimable" if gives[name] else "not reclaimable")
        lines = list(_format_steps(steps if rejection is None else (*steps, rejection)))
        shown.update(lines)
        yield from lines
    if (more := len(gives) - _MAX_CANDIDATES) > 0:
        yield f"and {format_count(more, 'more queue')}; use -o json to list all"
    final_steps = proposal.decision.steps[len(proposal.decision.gate.steps) :]
    yield from (line for line in _format_steps(final_steps) if line not in shown)
    for back in proposal.decision.take_backs:
        strategies = ", ".join(dict.fromkeys(back.by))
        yield f"warning: queue {back.queue} could immediately reverse this reclaim ({back.kind}, by {strategies})"


def _is_reclaimable(proposal: ReclaimProposal, queue: str) -> bool:
    """Return whether the job can reclaim anything from a queue."""
    taken = any(piece.job.queue == queue for piece in proposal.pieces)
    return proposal.candidates[queue].allowed and (queue not in proposal.refusals or taken)


@_in_cpus
def simulation_lines(
    tree: QueueTree,
    outcome: SimulationOutcome,
    take_backs: Mapping[str, int],
    *,
    width: int | None = None,
    total: ResourceQuantities = ZERO,
) -> Iterator[str]:
    """Yield the events of a simulation, its outcome and the final queue tree."""
    for event in outcome.events:
        yield _format_event(event)
    yield f"{format_count(outcome.rounds, 'round')}: " + (
        "jobs evict each other in a loop" if outcome.looped else "no further changes"
    )
    if outcome.shortened:
        yield SHORTENED
    yield from (f"not checked: {each}" for each in outcome.ignored)
    for kind, count in take_backs.items():
        yield f"reclaims that could be reversed immediately: {count} x {kind}"
    waiting = [job for job in outcome.jobs if job.waiting and job.queue]
    if waiting:
        yield f"still pending: {', '.join(job.name for job in waiting)}"
        for job in waiting:
            if why := outcome.reasons.get(job.name):
                yield f"  {job.name}: {why}"
    yield ""
    yield from tree_lines(tree, outcome.shares, width=width, total=total)


def _format_event(event: SimulatedEvent) -> str:
    pods = "" if len(event.pods) < 2 else f" with {len(event.pods)} pods"
    text = f"round {event.round}: {event.job} starts{pods} (queue {event.queue})"
    victims = ", ".join(event.victims)
    match event.kind:
        case EventKind.ALLOCATED:
            return text
        case EventKind.EVICTED:
            return f"round {event.round}: {event.job} is evicted (queue {event.queue}): too few of its pods are running"
        case EventKind.CONSOLIDATED:
            return f"{text}, moving pods of {victims} to other nodes"
        case EventKind.RECLAIMED:
            return f"{text}, reclaiming from {victims} by {', '.join(event.strategies)}"
        case EventKind.PREEMPTED:
            return f"{text}, preempting lower-priority {victims}"


def _format_steps(steps: Iterable[QueueStep]) -> Iterator[str]:
    """Yield one line for each distinct rule check.

    Duplicates are common, because the rules are checked again for every victim.
    """
    yield from dict.fromkeys(f"  {step}" for step in steps)


def accountant_lines(view: AccountantView, *, width: int | None = None) -> Iterator[str]:
    """Yield an accountant's queue tree in the format of `pinfold queues status`, followed by any problems."""
    yield from overview_lines(view.snapshot, view.reserved, width=width)
    yield from remark_lines(view)
    taken = view.capture
    if not taken.complete and not taken.is_alone and taken.outdated_since is None:
        yield "incomplete: accounting data may be missing for some nodes, so resize checks also use Queue.status"


def remark_lines(view: AccountantView) -> Iterator[str]:
    """Yield one line for each problem with a queue, an object or a node."""
    yield from trouble_lines(view.snapshot, view.violations)
    yield from sync_lines(view)


def sync_lines(view: AccountantView) -> Iterator[str]:
    """Yield a line for each source whose data is missing or outdated, or differs from the accountant's."""
    taken = view.capture
    if taken.outdated_since is not None:
        yield f"not in sync: the API server has been unreachable since {time_of_day(taken.outdated_since)}"
    for node in sorted(taken.missing):
        yield f"missing: node {node} has not reported"
    for node, since in sorted(taken.stale_since.items()):
        yield f"stale: node {node} has not reported since {time_of_day(since)}; its pods still count against their queues"
    for queue, since in taken.status_differs.items():
        yield f"disagreement: Queue.status of {queue} has differed from the accountant's sums since {time_of_day(since)}"


def time_of_day(moment: float) -> str:
    """Format a Unix time as HH:MM:SS UTC."""
    return datetime.fromtimestamp(moment, UTC).strftime("%H:%M:%S UTC")
