"""The topology manager's policy, scope and options, validated as the kubelet does (cm/topologymanager, NewManager)."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from pinfold.errors import BadInputError
from pinfold.model.cpuset import NodeMask, node_ids
from pinfold.policies.go_text import parse_bool, quote

PREFER_CLOSEST = "prefer-closest-numa-nodes"
MAX_ALLOWABLE = "max-allowable-numa-nodes"
ALLOCATION_STRATEGY = "numa-allocation-strategy"
SCORE_WEIGHTS = "numa-score-weights"
OPTION_NAMES = (PREFER_CLOSEST, MAX_ALLOWABLE, ALLOCATION_STRATEGY, SCORE_WEIGHTS)
DEFAULT_MAX_ALLOWABLE = 8  # the kubelet's default, and its minimum
_INTEGER = re.compile(r"[+-]?[0-9]+", re.ASCII)
_WEIGHT = re.compile(r"\+?0*(100|[0-9]{1,2})")


class TopologyPolicyName(StrEnum):
    """The values of topologyManagerPolicy."""

    NONE = "none"
    BEST_EFFORT = "best-effort"
    RESTRICTED = "restricted"
    SINGLE_NUMA_NODE = "single-numa-node"

    @property
    def is_strict(self) -> bool:
        """Whether the policy rejects a pod that it cannot align."""
        return self in (TopologyPolicyName.RESTRICTED, TopologyPolicyName.SINGLE_NUMA_NODE)


class TopologyScope(StrEnum):
    """The values of topologyManagerScope."""

    CONTAINER = "container"
    POD = "pod"


class AllocationStrategy(StrEnum):
    """The values of numa-allocation-strategy."""

    NONE = "none"
    MOST_ALLOCATED = "most-allocated"
    LEAST_ALLOCATED = "least-allocated"


class TopologyOptionError(BadInputError):
    """The topology manager cannot start with this configuration on this machine."""

    hint = "check topologyManagerPolicy, topologyManagerScope and topologyManagerPolicyOptions in the configuration"


@dataclass(frozen=True, slots=True)
class TopologyPolicy:
    """The topology policy, its scope, and the options that affect decisions.

    max-allowable-numa-nodes is omitted. The kubelet needs that limit because its hint merge takes exponential time;
    the merge in this package does not.
    """

    name: TopologyPolicyName = TopologyPolicyName.NONE
    prefer_closest_numa_nodes: bool = False
    scope: TopologyScope = TopologyScope.CONTAINER
    strategy: AllocationStrategy = AllocationStrategy.NONE
    score_weights: tuple[tuple[str, int], ...] = ()  # pairs of a resource and its weight


def validate_topology_options(
    policy: str,
    scope: str,
    options: Mapping[str, str],
    numa_nodes: NodeMask,
    distances: Mapping[int, tuple[int, ...]],
) -> TopologyPolicy:
    """Validate the topology manager's configuration against the machine, in the kubelet's order and with its messages.

    With policy `none`, the scope and options are ignored. Unlike the kubelet, this accepts machines with more nodes than
    max-allowable-numa-nodes.

    distances: NUMA id -> row of the sysfs distance file; needed only with prefer-closest-numa-nodes.
    Raises TopologyOptionError for the first invalid setting; options are checked in name order.
    """
    if policy == TopologyPolicyName.NONE:
        return TopologyPolicy()
    prefer_closest = False
    for name in sorted(options):
        if name == PREFER_CLOSEST:
            prefer_closest = _parse_boolean(name, options[name])
        elif name == MAX_ALLOWABLE:
            _validate_max_allowable_numa_nodes(name, options[name])
        elif name not in OPTION_NAMES:
            raise TopologyOptionError(
                f"unknown Topology Manager Policy option: {quote(name)}",
                hint=f"use one of the supported options: {', '.join(sorted(OPTION_NAMES))}",
            )
    strategy = parse_strategy(options.get(ALLOCATION_STRATEGY, ""))
    weights = parse_score_weights(options.get(SCORE_WEIGHTS, ""))
    if prefer_closest:
        _require_numa_distances(numa_nodes, distances)
    if policy not in list(TopologyPolicyName):
        raise TopologyOptionError(
            f"unknown policy: {quote(policy)}",
            hint=f"set topologyManagerPolicy to one of: {', '.join(TopologyPolicyName)}",
        )
    if scope not in list(TopologyScope):
        raise TopologyOptionError(
            f"unknown scope: {quote(scope)}", hint=f"set topologyManagerScope to one of: {', '.join(TopologyScope)}"
        )
    return TopologyPolicy(TopologyPolicyName(policy), prefer_closest, TopologyScope(scope), strategy, weights)


def parse_strategy(text: str) -> AllocationStrategy:
    """Parse the value of numa-allocation-strategy, where "" means `none`. Raises TopologyOptionError."""
    try:
        return AllocationStrategy(text or AllocationStrategy.NONE)
    except ValueError as error:
        raise TopologyOptionError(
            f"bad value for option {quote(ALLOCATION_STRATEGY)}: {quote(text)}",
            hint=f"use one of: {', '.join(AllocationStrategy)}",
        ) from error


def parse_score_weights(text: str) -> tuple[tuple[str, int], ...]:
    """Parse the value of numa-score-weights, such as "cpu=3,memory=1". Raises TopologyOptionError."""
    weights = {}
    for entry in filter(str.strip, text.split(",")):
        resource, _, number = map(str.strip, entry.partition("="))
        weight = _WEIGHT.fullmatch(number)
        if not resource or weight is None:
            raise TopologyOptionError(
                f"bad value for option {quote(SCORE_WEIGHTS)}: {quote(entry)}",
                hint="use weights from 0 to 100, as in cpu=3,memory=1",
            )
        weights[resource] = int(weight[1])
    return tuple(weights.items())


def _parse_boolean(name: str, text: str) -> bool:
    try:
        return parse_bool(text)
    except ValueError as error:
        raise TopologyOptionError(f"bad value for option {quote(name)}: {error}", hint="use true or false") from error


def _validate_max_allowable_numa_nodes(name: str, text: str) -> None:
    fault = None
    if not _INTEGER.fullmatch(text):
        fault = "invalid syntax"
    elif not -(2**63) <= int(text) < 2**63:
        fault = "value out of range"
    if fault:
        raise TopologyOptionError(
            f"unable to convert policy option to integer {quote(name)}: strconv.Atoi: parsing {quote(text)}: {fault}",
            hint=f"set {MAX_ALLOWABLE} to an integer of at least {DEFAULT_MAX_ALLOWABLE}",
        )
    if int(text) < DEFAULT_MAX_ALLOWABLE:
        raise TopologyOptionError(
            f"the minimum value of {quote(name)} should not be less than {DEFAULT_MAX_ALLOWABLE}",
            hint=f"remove {MAX_ALLOWABLE}, or set it to {DEFAULT_MAX_ALLOWABLE} or more",
        )


def _require_numa_distances(numa_nodes: NodeMask, distances: Mapping[int, tuple[int, ...]]) -> None:
    for node in node_ids(numa_nodes):
        if not distances.get(node):
            raise TopologyOptionError(
                "cannot discover NUMA topology: error getting NUMA distances from cadvisor",
                hint=f"NUMA node {node} reports no distances; remove {PREFER_CLOSEST} on this machine",
            )
