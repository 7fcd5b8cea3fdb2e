"""Snapshots of the accountant for queries: allocations, fair shares, exceeded limits and quotas, nodes and jobs.

A snapshot is built in two steps. The function `capture` only copies the mutable state, because resize checks are
blocked while it runs. The function `view_of` then computes everything else from that copy.
"""

from collections.abc import Iterable, Iterator, Mapping, Set
from dataclasses import dataclass, field, replace

from pinfold.errors import AgentError
from pinfold.model.pod import Pod
from pinfold.model.queue import PriorityClass
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.ledger import Ledger, with_reserved
from pinfold.parts.queues.accounting.mistakes import bounds_gpus
from pinfold.parts.queues.accounting.sources import Stamp
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.capacity import BoundViolation, violations_of
from pinfold.parts.queues.rules.charge import ChargeOptions, PodCharge, QueueAmounts, QueueTotals, Totals
from pinfold.parts.queues.rules.fair_share import FairShares, divide_cluster, with_fair_shares
from pinfold.parts.queues.rules.options import Profile, QueueOptions
from pinfold.parts.queues.rules.quantities import minus, plus, summed
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.parts.queues.rules.tree import QueueProblem, QueueTree, build
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.simulator.jobs import Job, Member, jobs_of_members
from pinfold.parts.queues.simulator.node_fit import NodeFacts
from pinfold.parts.queues.simulator.room import Room
from pinfold.parts.queues.simulator.shards import Part, part_of, placed
from pinfold.parts.queues.simulator.snapshot import (
    Snapshot,
    describe_uncounted_gpus,
    free_room,
    list_problems,
    status_shares,
    tree_remarks,
    unallocated,
)
from pinfold.parts.queues.values import PodGroup, QueueShare, QueueShares, ResourceQuantities, Topology


@dataclass(frozen=True, slots=True)
class Capture:
    """A copy of the accountant's mutable state."""

    taken: float  # the capture time, on the accountant's clock
    totals: Totals
    stale: Totals
    directory: Directory
    ledger: Ledger
    # the accounted nodes with the stamp of their last report; None if only the API server's pods are known
    nodes: Mapping[str, Stamp | None]
    stale_since: Mapping[str, float]  # the time of each stale node's last message
    missing: frozenset[str]  # nodes with no accounting data

    complete: bool
    has_objects: bool
    allocatable: Mapping[str, ResourceQuantities]

    # when each mismatch between a node report and the API server began, by node and pod UID
    disagreements: Mapping[str, Mapping[str, float]]
    status_differs: Mapping[str, float]
    problems: tuple[AgentError | QueueProblem, ...]
    options: QueueOptions
    # the time of the last sync with the API server; None unless the cached objects are stale
    outdated_since: float | None = None
    labels: Mapping[str, Mapping[str, str]] = frozendict()  # by node
    unpaid: Mapping[str, QueueAmounts] = frozendict()  # by node, the resources of pods without a queue
    objects: QueueObjects = field(default_factory=QueueObjects)  # the last objects read, for shards and settings
    fixed: frozenset[str] = frozenset()  # KAI settings that the local configuration overrides
    is_alone: bool = (
        False  # the hosting agent's node has reported, and no other node is expected, even if not `complete`
    )
    pods_with_unknown_claims: int = 0
    gpu_nodes: frozenset[str] = frozenset()  # the nodes on which pods use GPUs

    def part(self, shard: str | None = "") -> Part:
        """Return the part of the cluster that a SchedulingShard manages.

        shard: the shard's name, "" for the default shard, or None for the whole cluster.

        Raises ShardError if the shard does not exist.
        """
        whole = Part(settings=self.objects.settings, whole=self.objects)
        found = whole if shard is None else part_of(self.objects, shard)
        return replace(found, settings={key: each for key, each in found.settings.items() if key not in self.fixed})

    def within(self, part: Part, before: AccountantView | None = None) -> Capture:
        """Return a copy of the accountant's state that is limited to one shard and uses that shard's settings.

        before: an earlier snapshot of the accountant, whose queue tree is reused if possible.
        """
        options = part.build_queue_options(self.options)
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
            allocatable=_filter_by_name(self.allocatable, nodes),
            labels=_filter_by_name(labels, nodes),
            unpaid=_filter_by_name(self.unpaid, nodes),
        )


def _filter_by_name[T](items: Mapping[str, T], names: Set[str]) -> Mapping[str, T]:
    return items if items.keys() <= names else {name: each for name, each in items.items() if name in names}


@dataclass(frozen=True, slots=True)
class AccountantView:
    """A snapshot of the accountant with computed fair shares, exceeded limits and quotas, and reservations."""

    capture: Capture
    tree: QueueTree
    total: ResourceQuantities  # the total capacity that the queues share
    shares: Mapping[str, QueueShare]
    fair: FairShares
    from_status: bool  # the allocations come only from `Queue.status`
    violations: tuple[BoundViolation, ...]
    unknown: Mapping[str, QueueTotals]
    reserved: Mapping[str, CPUMemory]  # admitted growth that no node has reported yet, by queue
    stale: Mapping[str, QueueTotals]  # by queue, the part of `shares` from stale nodes
    total_is_set: bool = False  # `total` comes from the configuration
    part: Part = field(default_factory=Part)  # the shard that this view shows
    whole_tree: QueueTree | None = None  # the queues of all shards

    @property
    def snapshot(self) -> Snapshot:
        """This view as a Snapshot, the type that the `pinfold queues` commands build from files."""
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
                *map(str, (*taken.objects.unknown_keys, *taken.objects.warnings)),
                *taken.objects.others,
                *describe_uncounted_gpus(taken.objects, taken.pods_with_unknown_claims, taken.gpu_nodes),
                *tree_remarks(self.tree, has_gpus=self.total.gpu > 0 or bounds_gpus(self.tree.queues.values())),
                *self.part.remarks(taken.options.profile),
                *self.part.find_past_usage_problems(taken.options),
            ),
            part=self.part,
        )


def capture(accountant: Accountant, now: float) -> Capture:
    """Copy the accountant's mutable state. The accountant must not change during the call."""
    accounting, known = accountant.accounting, accountant.known
    stale_since_by_node = accounting.stale()
    return Capture(
        now,
        accounting.totals.copy(),
        accounting.stale_totals(),
        accountant.directory,
        accountant.ledger,
        accounting.nodes(),
        stale_since_by_node,
        accountant.missing_nodes(),
        accountant.is_complete(now),
        accountant.has_objects,
        accountant.allocatable(),
        accounting.disagreements(),
        accountant.status_watch.differing(),
        (*filter(None, [accountant.file_error]), *list_problems(known.objects, known.refused)),
        accountant.options.queues,
        accountant.objects_seen if accountant.is_outdated(now) else None,
        accountant.node_labels,
        accounting.unpaid(),
        known.objects,
        accountant.options.fixed,
        accountant.is_alone(),
        pods_with_unknown_claims=len(accountant.observed.with_unknown_claims),
        gpu_nodes=frozenset(accountant.observed.gpu_users),
    )


def view_of(
    taken: Capture,
    total: ResourceQuantities | None = None,
    before: AccountantView | None = None,
    shard: str | None = "",
) -> AccountantView:
    """Compute the fair shares, exceeded limits and quotas, and reservations from a copy of the accountant's state.

    total: the cluster capacity to use instead of the sum of the nodes' capacities.
    before: an earlier snapshot of the same accountant with the same `total`. Its unchanged queues are reused to save time.
    shard: the name of the SchedulingShard to show, "" for the default shard, or None for the whole cluster.

    Raises ShardError if the shard does not exist.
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
        amounts = _capacity_available_to_queues(taken)
    if before is None:
        shares = status_shares(tree) if from_status else taken.totals.shares()
        fair = divide_cluster(tree, shares, amounts, taken.options)
        known: Mapping[str, QueueShare] = {}
    else:
        changed = taken.totals.changed_since(before.capture.totals)
        recomputed = taken.totals.shares(changed)
        shares = {**before.shares, **recomputed}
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
        tuple(_find_violations(full, known, () if before is None else before.violations, taken.options)),
        taken.totals.unknown(),
        {name: charge.reserved for name, charge in charges.items()},
        {name: taken.stale.of(name) for name in taken.stale.charged()},
        total is not None,
        part,
        whole_tree,
    )


def shares_with_pending_job(view: AccountantView, job: Job) -> QueueShares:
    """Return the queues' shares as they would be after the job was submitted: its request raises its queue's fair share."""
    shares = dict(view.shares)
    for queue in view.tree.path(job.queue):
        shares[queue.name] = replace(shares[queue.name], request=plus(shares[queue.name].request, job.pending))
    return with_fair_shares(view.tree, shares, view.total, view.capture.options)


def _with_fair_share(share: QueueShare, fair_share: ResourceQuantities) -> QueueShare:
    if share.fair_share == fair_share:
        return share
    return QueueShare(
        share.queue, share.allocated, share.allocated_non_preemptible, share.request, share.usage, fair_share
    )


def _find_violations(
    shares: Mapping[str, QueueShare],
    previous_shares: Mapping[str, QueueShare],
    previous_violations: Iterable[BoundViolation],
    options: QueueOptions,
) -> Iterator[BoundViolation]:
    """Yield the limits and quotas that each queue exceeds, reusing the previous results for unchanged queues."""
    found: dict[str, list[BoundViolation]] = {}
    for each in previous_violations:
        found.setdefault(each.queue, []).append(each)
    for name, share in shares.items():
        if previous_shares.get(name) is share:
            yield from found.get(name, ())
        else:
            yield from violations_of(share, options.profile)


def _capacity_available_to_queues(state: Capture) -> ResourceQuantities:
    """Return the capacity available to queues: the ready nodes' capacity minus the resources of pods without a queue.

    Nodes are added in name order, so that the float sums are reproducible.
    """
    nodes = state.allocatable
    total = summed(nodes[name] for name in sorted(nodes))
    for name in sorted(state.unpaid.keys() & nodes.keys()):
        if any(nodes[name]):
            total = minus(total, state.unpaid[name].quantities())
    return total


@dataclass(frozen=True, slots=True)
class CapturedJobs:
    """A copy of the pods and pod groups from which jobs can be built without holding the accountant's lock."""

    counted: Mapping[str, tuple[str, PodCharge]]  # node and charge by pod UID
    groups: Mapping[str, str]  # the job by pod UID
    pod_groups: Mapping[tuple[str, str], PodGroup]
    priority_classes: Mapping[str, PriorityClass] = frozendict()
    pods: Mapping[str, Pod] = frozendict()  # the API server's pods, by UID
    charging: ChargeOptions = field(default_factory=lambda: ChargeOptions({}))
    profile: Profile = Profile.V0_18
    topologies: Mapping[str, Topology] = frozendict()


def captured_jobs(accountant: Accountant, queue: str | None = None) -> CapturedJobs:
    """Copy the accountant's pods and pod groups, so that jobs can be built from them later.

    The accountant must not change during the call.

    queue: the queue whose pods to copy, or None for all queues.
    """
    groups, pods, pod_groups = accountant.groups, accountant.observed.pods, accountant.directory.pod_groups
    if queue is None:
        counted, groups, pods = accountant.accounting.counted(), groups.copy(), pods.copy()
    else:
        counted = accountant.accounting.charges_in_queue(queue)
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
    """Build the scheduler's jobs from a copy of the accountant's pods and pod groups.

    part: the shard whose jobs to return, or None for all jobs.
    """
    members: dict[str, list[Member]] = {}
    for uid, (node, charge) in taken.counted.items():
        members.setdefault(taken.groups.get(uid, charge.pod), []).append(Member(charge, node, taken.pods.get(uid)))
    directory = Directory(
        pod_groups=taken.pod_groups, priority_classes=taken.priority_classes, topologies=taken.topologies
    )
    charging = taken.charging
    if part is not None and "schedulerName" in part.settings:  # each shard's scheduler can have a different name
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
    """Return the free resources of each node while these jobs are running.

    If the total capacity is configured explicitly, the cluster is treated as a single node.
    """
    taken, tolerance = view.capture, view.capture.options.profile.tolerance
    if view.total_is_set or not taken.allocatable:
        return Room.whole(unallocated(view.shares, view.total), tolerance)
    facts = {node.name: NodeFacts.of(node) for node in taken.objects.nodes}
    for name in taken.allocatable.keys() - facts.keys():  # nodes known only from their reports
        facts[name] = NodeFacts()
    return free_room(taken.allocatable, taken.labels, jobs, tolerance, facts)
