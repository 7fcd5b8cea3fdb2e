"""What the accountant knows at one moment: shares, fair shares, bounds that are exceeded, nodes, reservations and jobs.

`capture` copies what changes. It is quick, since resizes wait for it. `view_of` computes the rest from that copy.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import TypeVar

from agent.errors import AgentError
from agent.formats.queue_objects import QueueObjects
from agent.model.pod import Pod
from agent.model.queue import PodGroup, PriorityClass, QueueShare, ResourceQuantities, Topology
from agent.queues.accounting.accountant import Accountant
from agent.queues.accounting.ledger import Ledger, with_reserved
from agent.queues.accounting.sources import Stamp
from agent.queues.rules.capacity import BoundViolation, violations_of
from agent.queues.rules.charge import ChargeOptions, PodCharge, QueueAmounts, QueueTotals, Totals
from agent.queues.rules.fair_share import FairShares, divide_cluster
from agent.queues.rules.options import Profile, QueueOptions
from agent.queues.rules.quantities import minus, summed
from agent.queues.rules.resize_admission import CPUMemory
from agent.queues.rules.tree import QueueProblem, QueueTree, build
from agent.queues.rules.workloads import Directory
from agent.queues.scheduler.jobs import Job, Member, jobs_of_members
from agent.queues.scheduler.node_fit import NodeFacts
from agent.queues.scheduler.room import Room
from agent.queues.scheduler.shards import Part, part_of, placed
from agent.queues.scheduler.snapshot import Snapshot, free_room, status_shares, tree_remarks, unallocated


@dataclass(frozen=True, slots=True)
class Capture:
    """A copy of what changes."""

    taken: float  # when, on the accountant's clock
    totals: Totals
    stale: Totals
    directory: Directory
    ledger: Ledger
    # those accounted for, with the stamp of the last report, None where only the API server tells
    nodes: Mapping[str, Stamp | None]
    stale_since: Mapping[str, float]  # of silent nodes
    missing: frozenset[str]  # nodes of which nothing is known

    complete: bool
    has_objects: bool
    allocatable: Mapping[str, ResourceQuantities]

    disagreements: Mapping[str, Mapping[str, float]]  # by node and pod UID, since when
    status_differs: Mapping[str, float]
    problems: tuple[AgentError | QueueProblem, ...]
    options: QueueOptions
    outdated_since: float | None = None  # when the API server was known last, where that is too long ago
    labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)  # of nodes
    unpaid: Mapping[str, QueueAmounts] = field(default_factory=dict)  # by node, what pods hold that no queue pays for
    objects: QueueObjects = field(default_factory=QueueObjects)  # as read last, for shards and settings
    fixed: frozenset[str] = frozenset()  # settings of KAI's objects that count for nothing

    def part(self, shard: str | None = "") -> Part:
        """The shard of this name; "": the one that is shown where none is asked for; None: the whole cluster.

        Raises ShardError.
        """
        whole = Part(settings=self.objects.settings, whole=self.objects)
        found = whole if shard is None else part_of(self.objects, shard)
        return replace(found, settings={key: each for key, each in found.settings.items() if key not in self.fixed})

    def within(self, part: Part, before: AccountantView | None = None) -> Capture:
        """What the scheduler of one shard sees of it, with its settings. before: an earlier view, of any shard."""
        options = part.options(self.options)
        if part.shard is None:
            return replace(self, options=options)
        tree, labels = self.totals.tree, self.labels
        if before is not None and before.whole_tree is tree and before.part == part:
            tree = before.tree
        elif not all(part.has(queue.labels) for queue in tree.queues.values()):
            tree = build(queue for queue in tree.queues.values() if part.has(queue.labels))[0]
        nodes = {name for name in self.allocatable if part.has_node(labels.get(name, {}))}
        return replace(
            self,
            options=options,
            totals=self.totals if tree is self.totals.tree else self.totals.within(tree),
            allocatable=_only(self.allocatable, nodes),
            labels=_only(labels, nodes),
            unpaid=_only(self.unpaid, nodes),
        )


_T = TypeVar("_T")


def _only(found: Mapping[str, _T], names: Set[str]) -> Mapping[str, _T]:
    return found if found.keys() <= names else {name: each for name, each in found.items() if name in names}


@dataclass(frozen=True, slots=True)
class AccountantView:
    """What a capture means."""

    capture: Capture
    tree: QueueTree
    total: ResourceQuantities  # what there is to divide
    shares: Mapping[str, QueueShare]
    fair: FairShares
    from_status: bool  # nothing but `Queue.status` is known
    violations: tuple[BoundViolation, ...]
    unknown: Mapping[str, QueueTotals]
    reserved: Mapping[str, CPUMemory]  # admitted growth by queue that no report shows yet
    stale: Mapping[str, QueueTotals]  # by queue, the part of `shares` from silent nodes
    total_is_set: bool = False  # by the configuration
    part: Part = field(default_factory=Part)  # the shard that it shows
    whole_tree: QueueTree | None = None  # the queues of all shards

    @property
    def snapshot(self) -> Snapshot:
        """The same moment in the form in which commands read it from files."""
        taken = self.capture
        problems = taken.problems
        return Snapshot(
            self.tree,
            taken.directory,
            self.total,
            self.shares,
            self.fair,
            (),
            self.unknown,
            problems,
            self.from_status,
            remarks=(
                *map(str, taken.objects.unknown_keys),
                *taken.objects.others,
                *tree_remarks(self.tree),
                *self.part.remarks(taken.options.profile),
                *self.part.usage_remarks(taken.options),
            ),
            part=self.part,
        )


def capture(accountant: Accountant, now: float) -> Capture:
    """Copy what may change. The accountant must not change meanwhile."""
    accounting, known = accountant.accounting, accountant.known
    silent = accounting.stale()
    return Capture(
        now,
        accounting.totals.copy(),
        accounting.stale_totals(),
        accountant.directory,
        accountant.ledger,
        accounting.nodes(),
        silent,
        accountant.missing_nodes(),
        accountant.is_complete(now),
        accountant.has_objects,
        accountant.allocatable(),
        accounting.disagreements(),
        accountant.status_watch.differing(),
        (*known.objects.problems, *known.refused),
        accountant.options.queues,
        accountant.objects_seen if accountant.is_outdated(now) else None,
        accountant.node_labels,
        accounting.unpaid(),
        known.objects,
        accountant.options.fixed,
    )


def view_of(
    taken: Capture,
    total: ResourceQuantities | None = None,
    before: AccountantView | None = None,
    shard: str | None = "",
) -> AccountantView:
    """Everything that follows. total: what there is to divide, instead of what the nodes have.

    shard: the SchedulingShard that is shown, as `Capture.part` has it. Raises ShardError.

    before: an earlier view of the same accountant and total. The answer is the same with it; what has not changed since is
    taken over, so that the cost is that of the change, and a queue as it was is the very same value.
    """
    part = taken.part(shard)
    whole_tree, taken = taken.totals.tree, taken.within(part, before)
    tree = taken.totals.tree
    from_status = not taken.nodes
    if before is not None and (
        from_status
        or before.from_status
        or before.capture.options != taken.options
        or before.tree.children != tree.children
    ):
        before = None
    if total is not None:
        amounts = total
    elif before is not None and (before.capture.allocatable, before.capture.unpaid) == (
        taken.allocatable,
        taken.unpaid,
    ):
        amounts = before.total
    else:
        amounts = _divisible(taken)
    if before is None:
        shares = status_shares(tree) if from_status else taken.totals.shares()
        fair = divide_cluster(tree, shares, amounts, taken.options)
        known: Mapping[str, QueueShare] = {}
    else:
        changed = taken.totals.changed_since(before.capture.totals)
        anew = taken.totals.shares(changed)
        shares = {**before.shares, **anew}
        fair = divide_cluster(tree, shares, amounts, taken.options, before=before.fair, changed=changed)
        known = before.shares
    full = {name: _with_fair_share(each, fair.shares[name]) for name, each in shares.items()}
    charges = with_reserved({}, taken.ledger, taken.directory)
    return AccountantView(
        taken,
        tree,
        amounts,
        full,
        fair,
        from_status,
        tuple(_violations(full, known, () if before is None else before.violations, taken.options)),
        taken.totals.unknown(),
        {name: charge.reserved for name, charge in charges.items()},
        {name: taken.stale.of(name) for name in taken.stale.charged()},
        total is not None,
        part,
        whole_tree,
    )


def _with_fair_share(share: QueueShare, fair_share: ResourceQuantities) -> QueueShare:
    if share.fair_share == fair_share:
        return share
    return QueueShare(
        share.queue, share.allocated, share.allocated_non_preemptible, share.request, share.usage, fair_share
    )


def _violations(
    shares: Mapping[str, QueueShare],
    known: Mapping[str, QueueShare],
    passed: Iterable[BoundViolation],
    options: QueueOptions,
) -> Iterator[BoundViolation]:
    """Those of `shares`; `passed` are those of `known`, and still are where a share is the same one."""
    found: dict[str, list[BoundViolation]] = {}
    for each in passed:
        found.setdefault(each.queue, []).append(each)
    for name, share in shares.items():
        if known.get(name) is share:
            yield from found.get(name, ())
        else:
            yield from violations_of(share, options.profile)


def _divisible(taken: Capture) -> ResourceQuantities:
    """What queues divide: what ready nodes have, less what pods hold there that no queue pays for.

    Nodes in the order of their names, so that float sums are the same everywhere.
    """
    nodes = taken.allocatable
    total = summed(nodes[name] for name in sorted(nodes))
    for name in sorted(taken.unpaid.keys() & nodes.keys()):
        if any(nodes[name]):
            total = minus(total, taken.unpaid[name].quantities())
    return total


@dataclass(frozen=True, slots=True)
class CapturedJobs:
    """What the jobs follow from."""

    counted: Mapping[str, tuple[str, PodCharge]]  # node and charge by pod UID
    groups: Mapping[str, str]  # the job by pod UID
    pod_groups: Mapping[tuple[str, str], PodGroup]
    priority_classes: Mapping[str, PriorityClass] = field(default_factory=dict)
    pods: Mapping[str, Pod] = field(default_factory=dict)  # those that the API server has, by UID
    charging: ChargeOptions = field(default_factory=lambda: ChargeOptions({}))
    profile: Profile = Profile.V0_18
    topologies: Mapping[str, Topology] = field(default_factory=dict)


def captured_jobs(accountant: Accountant, queue: str | None = None) -> CapturedJobs:
    """Copy what `jobs_of_capture` needs, for all queues or one. The accountant must not change meanwhile."""
    groups, pods, pod_groups = accountant.groups, accountant.observed.pods, accountant.directory.pod_groups
    if queue is None:
        counted, groups, pods = accountant.accounting.counted(), groups.copy(), pods.copy()
    else:
        counted = accountant.accounting.counted_in(queue)
        groups = {uid: groups[uid] for uid in counted if uid in groups}
        pods = {uid: pods[uid] for uid in counted if uid in pods}
        keys = ((namespace, name) for namespace, _, name in (job.partition("/") for job in set(groups.values())))
        pod_groups = {key: pod_groups[key] for key in keys if key in pod_groups}
    return CapturedJobs(
        counted,
        groups,
        pod_groups,
        accountant.directory.priority_classes,
        pods,
        accountant.charging,
        accountant.options.queues.profile,
        accountant.directory.topologies,
    )


def jobs_of_capture(taken: CapturedJobs, part: Part | None = None) -> list[Job]:
    """The jobs of the captured pods. part: those that the scheduler of one shard sees."""
    members: dict[str, list[Member]] = {}
    for uid, (node, charge) in taken.counted.items():
        members.setdefault(taken.groups.get(uid, charge.pod), []).append(Member(charge, node, taken.pods.get(uid)))
    directory = Directory(
        pod_groups=taken.pod_groups, priority_classes=taken.priority_classes, topologies=taken.topologies
    )
    charging = taken.charging
    if part is not None and "schedulerName" in part.settings:  # a shard's scheduler may have a name of its own
        charging = replace(charging, scheduler_name=part.scheduler_name)
    jobs = jobs_of_members(members, directory, charging, taken.profile)
    if part is None or part.shard is None:
        return jobs
    groups = {f"{group.namespace}/{group.name}": group for group in taken.pod_groups.values()}
    found: list[Job] = []
    for job in jobs:
        first = members[job.name][0].pod
        labels = groups[job.name].labels if job.name in groups else {} if first is None else first.labels
        if part.has(labels):
            found.append(job)
    return list(placed(found, part))


def room_of(view: AccountantView, jobs: Iterable[Job]) -> Room:
    """What the nodes have free beside these jobs. Where the total is configured, the cluster counts as one node."""
    taken, tolerance = view.capture, view.capture.options.profile.tolerance
    if view.total_is_set or not taken.allocatable:
        return Room.whole(unallocated(view.shares, view.total), tolerance)
    facts = {node.name: NodeFacts.of(node) for node in taken.objects.nodes}
    for name in taken.allocatable.keys() - facts.keys():  # reports alone tell of them
        facts[name] = NodeFacts()
    return free_room(taken.allocatable, taken.labels, jobs, tolerance, facts)
