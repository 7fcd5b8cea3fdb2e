"""Ranks equally good sets of NUMA nodes by how much of them is allocated, for `numa-allocation-strategy`.

Devices have no score, because the kubelet has already chosen them.

A set's score is the weighted mean of the allocated percentages of the requested exclusive CPUs, pinned memory and hugepages.
It decides only among sets of equal size and distance, and not in the resize of a pod that has an allocation. A NUMA node
without CPUs, such as a memory expander, takes its share of the memory of containers without exclusive CPUs. Spreading should
be avoided on such a machine, and `config check` does not suggest it.

An alignment that is not preferred, or is one of more than 2,000 equal sets, follows the scores of the single NUMA nodes.
Predictions of the kubelet's choice of devices assume a kubelet without this option.

Source: KEP-6007; kubelet cm/topologymanager, score.go and policy.go.
"""

from collections.abc import Mapping
from typing import NamedTuple

from pinfold.model.cpuset import NodeMask, bits
from pinfold.policies.topologymanager.options import AllocationStrategy, TopologyPolicy


class Utilization(NamedTuple):
    """The amounts of one resource on one NUMA node."""

    allocatable: int
    free: int


type Utilizations = Mapping[str, Mapping[int, Utilization]]  # by resource and NUMA node


def rank_by_strategy(policy: TopologyPolicy, utilizations: Utilizations, nodes: NodeMask) -> int:
    """Return a number that is lower for the NUMA nodes that the strategy prefers.

    A resource's score is its allocated percentage, rounded down but at least 1. The scores are averaged by their weights.
    """
    weights = dict(policy.score_weights)
    total_score = 0
    total_weight = 0
    for resource, by_node in utilizations.items():
        amounts = [by_node[node] for node in bits(nodes) if node in by_node]
        if allocatable := sum(amount.allocatable for amount in amounts):
            allocated = allocatable - sum(amount.free for amount in amounts)
            weight = weights.get(resource, 1)
            total_score += weight * max(100 * allocated // allocatable, 1)
            total_weight += weight
    score = total_score // total_weight if total_weight else 0
    return -score if policy.strategy is AllocationStrategy.MOST_ALLOCATED else score
