"""A snapshot of a cluster built from its objects: the queue tree, queue usage, fair shares and jobs."""

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from pinfold.errors import AgentError
from pinfold.model.queue import POD_GROUP_ANNOTATION
from pinfold.model.text.plurals import format_count
from pinfold.parts.queues.formats.dra_gpus import with_claimed_gpus, with_slice_gpus
from pinfold.parts.queues.formats.queue_objects import QueueObjectError, QueueObjects
from pinfold.parts.queues.rules.charge import (
    UTILITY_NAMESPACES,
    ChargeOptions,
    QueueTotals,
    Totals,
    index_resize_rules,
    quantities_of,
    with_core,
)
from pinfold.parts.queues.rules.fair_share import FairShares, divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.quantities import exceeds, format_amount, minus, summed
from pinfold.parts.queues.rules.tree import QueueProblem, QueueTree, build
from pinfold.parts.queues.rules.workloads import Directory
from pinfold.parts.queues.simulator.jobs import Job, jobs_of_members, members_of
from pinfold.parts.queues.simulator.node_fit import NodeFacts
from pinfold.parts.queues.simulator.room import Room
from pinfold.parts.queues.simulator.shards import Part, placed
from pinfold.parts.queues.values import (
    RESOURCES,
    UNLIMITED,
    ZERO,
    QueueShare,
    QueueShares,
    ResourceName,
    ResourceQuantities,
)
from pinfold.policies.pods.kai import resource_gpus


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a cluster at one moment, which is the input of every queue query."""

    tree: QueueTree
    directory: Directory
    total: ResourceQuantities  # the total capacity that the queues share
    shares: QueueShares
    fair: FairShares
    jobs: tuple[Job, ...]
    unknown: Mapping[str, QueueTotals]  # charges of queues that pods name but that are not in the tree
    problems: tuple[AgentError | QueueProblem, ...]  # rejected objects and queues
    from_status: bool  # there were no pods, so the charges come from `Queue.status`
    room: Room = field(default_factory=lambda: Room.whole(ZERO))  # the nodes' free capacity
    remarks: tuple[str, ...] = ()  # notes about missing input and likely mistakes
    # the non-preemptible pods of semi-preemptible groups, as "namespace/name"
    protected: frozenset[str] = frozenset()
    part: Part = field(default_factory=Part)  # the shard that this snapshot shows


def unallocated(shares: QueueShares, total: ResourceQuantities) -> ResourceQuantities:
    """Return the capacity that is not allocated to any queue. A root queue's allocation includes its descendants."""
    for share in shares.values():
        if not share.queue.parent:
            total = minus(total, share.allocated)
    return total


def take_snapshot(
    objects: QueueObjects, options: QueueOptions, total: ResourceQuantities | None = None, part: Part | None = None
) -> Snapshot:
    """Build a cluster snapshot by counting every pod against its queue and computing the fair shares.

    total: the cluster capacity, which is then treated as a single node. If None, the Node objects provide the capacity.
    part: the SchedulingShard that the objects belong to, or None for the whole cluster.
    """
    part = part or Part()
    if counts := {count.key: count for count in objects.gpu_counts}:
        pods = tuple(with_claimed_gpus(pod, counts) for pod in objects.pods)
        objects = replace(objects, pods=pods, nodes=with_slice_gpus(objects.nodes, objects.gpu_counts))
    unreadable = {each.name for each in objects.problems if isinstance(each, QueueObjectError) and each.kind == "Queue"}
    tree, rejected = build(objects.queues, unreadable)
    directory = Directory.of(tree.queues.values(), objects.pod_groups, objects.priority_classes, objects.topologies)
    charging = ChargeOptions(
        {node.name: node.gpu_memory_mib for node in objects.nodes if node.gpu_memory_mib is not None},
        part.queue_label,
        part.scheduler_name,
        index_resize_rules(objects.nodes),
    )
    members = members_of(objects.pods, directory, charging)
    succeeded = {
        f"{pod.namespace}/{pod.annotations.get(POD_GROUP_ANNOTATION, '')}"
        for pod in objects.pods
        if pod.status.phase == "Succeeded"
    }
    jobs = tuple(placed(jobs_of_members(members, directory, charging, options.profile, succeeded), part))
    protected = set[str]()
    totals = Totals(tree)
    for job in jobs:
        core = {pod.name for pod in job.core(job.held)} if job.semi_preemptible else None
        protected |= core or set()
        for member in members[job.name]:
            totals.add(with_core(member.charge, core))
    from_status = not objects.pods and not part.whole.pods
    shares = status_shares(tree) if from_status else totals.shares()
    nodes = {node.name: ZERO if node.not_ready else quantities_of(node.allocatable) for node in objects.nodes}
    amounts = divisible(nodes, jobs) if total is None else total
    fair = divide_cluster(tree, shares, amounts, options)
    shares = {name: replace(share, fair_share=fair.shares[name]) for name, share in shares.items()}
    room = Room.whole(unallocated(shares, amounts), options.profile.tolerance)
    if total is None and nodes:
        facts = {node.name: NodeFacts.of(node) for node in objects.nodes}
        room = free_room(
            nodes, {node.name: node.labels for node in objects.nodes}, jobs, options.profile.tolerance, facts
        )
    return Snapshot(
        tree,
        directory,
        amounts,
        shares,
        fair,
        jobs,
        totals.unknown(),
        list_problems(objects, rejected),
        from_status,
        room,
        (
            *_collect_input_notes(objects, tree, jobs),
            *part.remarks(options.profile),
            *part.find_past_usage_problems(options),
        ),
        frozenset(protected),
        part,
    )


def free_room(
    nodes: Mapping[str, ResourceQuantities],
    labels: Mapping[str, Mapping[str, str]],
    jobs: Iterable[Job],
    tolerance: float,
    facts: Mapping[str, NodeFacts] | None = None,
) -> Room:
    """Return the free capacity of each node while these jobs are running.

    nodes: the allocatable resources of each node; zero for a node that is not ready.
    facts: the taints and other scheduling properties of each node.
    """
    room = Room(nodes, labels, tolerance, facts)
    for job in jobs:
        for pod in () if job.name.startswith(UTILITY_NAMESPACES) else job.held:
            room.take(pod, pod.node or "")
    return room


def divisible(nodes: Mapping[str, ResourceQuantities], jobs: Iterable[Job]) -> ResourceQuantities:
    """Return the capacity available to queues: the ready nodes' capacity minus the resources of pods without a queue."""
    total = summed(nodes[name] for name in sorted(nodes))
    for job in jobs:
        if job.queue or job.name.startswith(UTILITY_NAMESPACES):
            continue
        for pod in job.held:
            if any(nodes.get(pod.node or "", ZERO)):
                total = minus(total, pod.amounts)
    return total


def list_problems(objects: QueueObjects, rejected: Iterable[QueueProblem]) -> tuple[AgentError | QueueProblem, ...]:
    """Return the errors of the objects, and the rejected queues with their files."""
    located = [replace(problem, files=objects.files.get(("Queue", problem.queue), ())) for problem in rejected]
    return (*objects.problems, *located)


def _collect_input_notes(objects: QueueObjects, tree: QueueTree, jobs: Iterable[Job]) -> Iterator[str]:
    """Yield notes about missing input and about contradictory limits and quotas."""
    yield from map(str, (*objects.unknown_keys, *objects.warnings))
    yield from objects.others
    yield from objects.gaps
    gpu_nodes = {pod.node for job in jobs for pod in job.pods if pod.node and pod.amounts.gpu}
    yield from describe_uncounted_gpus(objects, sum(pod.has_unknown_claims for pod in objects.pods), gpu_nodes)
    yield from tree_remarks(tree)


def describe_uncounted_gpus(objects: QueueObjects, unknown: int, gpu_nodes: Container[str]) -> Iterator[str]:
    """Yield notes about missing ResourceClaims and ResourceSlices.

    unknown: the number of pods with unknown claims.
    gpu_nodes: the nodes on which pods use GPUs.
    """
    if unknown:
        pods = format_count(unknown, "pod has", "pods have")
        yield f"{pods} resource claims, whose devices are not counted: the input lacks those `resourceclaims`"
    if names := [node.name for node in objects.nodes if node.name in gpu_nodes and not resource_gpus(node.allocatable)]:
        yield (
            f"pods use GPUs on {format_count(len(names), 'node that lists', 'nodes that list')} none, such as {min(names)}: "
            "if a DRA driver provides them, the input lacks its ResourceSlices (`resourceslices`)"
        )


def tree_remarks(tree: QueueTree, *, has_gpus: bool = True) -> Iterator[str]:
    """Yield notes about unset limits, and about quotas that exceed the parent's limit."""
    for queue in tree.queues.values():
        if any(has_gpus or resource is not ResourceName.GPU for resource in queue.unset_limits):
            names = ", ".join(sorted(queue.unset_limits))
            yield f"queue {queue.name}: the limit for {names} is not set, which counts as 0: set it to -1 for no limit"
        parent = tree.queues.get(queue.parent)
        if parent is None or not parent.has_resources:
            continue
        for resource, quota, limit in zip(RESOURCES, queue.deserved, parent.limit, strict=True):
            if limit != UNLIMITED and exceeds(quota, limit, 0.0) and quota != UNLIMITED:
                yield (
                    f"queue {queue.name}: {resource} quota {format_amount(resource, quota)} is above the limit of its parent "
                    f"{parent.name} ({format_amount(resource, limit)})"
                )


def status_shares(tree: QueueTree) -> dict[str, QueueShare]:
    """Return the allocated and requested resources of every queue, as recorded in `Queue.status`."""
    return {
        name: QueueShare(
            queue,
            quantities_of(queue.status.allocated),
            quantities_of(queue.status.allocated_non_preemptible),
            quantities_of(queue.status.requested),
        )
        for name, queue in tree.queues.items()
    }
