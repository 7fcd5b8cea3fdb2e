"""The NUMA nodes on which KAI-Scheduler expects a pod. It has fitted other pods around them, so they win a tie.

A pod's author can write the annotation too, so it must decide nothing else.
Source: KAI-Scheduler, NUMAZonePlacement and pkg/scheduler/plugins/numa.
"""

import json
import re
from collections.abc import Mapping

from pinfold.errors import BadInputError
from pinfold.model.cpuset import NodeMask, bits, node_mask
from pinfold.model.pod import CPU, MEMORY, PREDICTED_PLACEMENT, Pod
from pinfold.model.quantity import Quantity

type PredictedAmounts = dict[int, dict[str, int]]  # the CPUs and bytes of memory, by NUMA node
_ZONE = re.compile(r"node-(0|[1-9][0-9]{0,3})")
_MAX_LENGTH = 16384  # 256 characters for each of 64 NUMA nodes


def parse_prediction(pod: Pod, numa_nodes: NodeMask = -1) -> PredictedAmounts:
    """Return the predicted amounts; none if the annotation is invalid, or names a NUMA node outside `numa_nodes`."""
    text = pod.annotations.get(PREDICTED_PLACEMENT)
    if not text or len(text) > _MAX_LENGTH:
        return {}
    predicted: PredictedAmounts = {}
    try:
        for entry in json.loads(text):
            zone = _ZONE.fullmatch(entry["zone"])
            if zone is None or not numa_nodes >> int(zone[1]) & 1:
                return {}
            listed = entry.get("amount") or {}
            amounts = {name: Quantity.parse(str(size)).value() for name, size in listed.items()}
            if min(amounts.values(), default=0) < 0:
                return {}
            predicted[int(zone[1])] = {name: amounts[name] for name in (CPU, MEMORY) if name in amounts}
    except ValueError, TypeError, KeyError, AttributeError, RecursionError, BadInputError:
        return {}
    return predicted


def rank_by_prediction(unused: PredictedAmounts, asked: Mapping[str, int], nodes: NodeMask) -> tuple[int, ...]:
    """Return a key that is lowest for the NUMA nodes on which the scheduler expects a request.

    The annotation names no containers. The scheduler puts each on the lowest node that fits, so the amounts tell them apart.

    unused: the prediction, less what the pod's earlier containers have taken.
    """
    predicted = nodes & node_mask(unused)
    shortages = 0
    for resource, amount in asked.items():
        shortages += sum(unused[node].get(resource, 0) for node in bits(predicted)) < amount
    return -predicted.bit_count(), shortages, predicted
