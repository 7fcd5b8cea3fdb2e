"""Builds queues that request GPUs, and computes their fair shares."""

from pinfold.parts.queues.rules.fair_share import divide_cluster
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.queues.rules.tree import build
from pinfold.parts.queues.values import QueueShare
from tests.parts.queues.build import amounts, by_name, queue, share

DEFAULTS = QueueOptions()


def gpus(total: float, *shares: QueueShare, options: QueueOptions = DEFAULTS) -> dict[str, float]:
    """Return the GPU fair shares of these queues in a cluster of `total` GPUs."""
    tree, problems = build(each.queue for each in shares)
    assert not problems
    answer = divide_cluster(tree, by_name(shares), amounts(gpu=total), options)
    return {name: quantities.gpu for name, quantities in answer.shares.items()}


def requesting_queue(
    name: str,
    request: float,
    quota: float = 0,
    limit: float = -1,
    weight: float = 1,
    *,
    parent: str = "",
    priority: int = 100,
    created: int = 0,
    usage: float = 0,
) -> QueueShare:
    """Build a queue with a GPU request, quota, limit and weight."""
    of = queue(name, parent, priority=priority, created=created, gpu=(quota, limit, weight))
    return share(of, request=amounts(gpu=request), usage=amounts(gpu=usage))
