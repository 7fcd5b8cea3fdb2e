"""Reads what the agents have published. A topology object has tens of KiB, so only those of the shown nodes are read."""

import time
from collections.abc import Collection, Iterable
from itertools import chain

from pinfold.occupancy.cluster.nodes import (
    Fleet,
    PublishedTopology,
    decode_object_name,
    decode_published_topology,
    find_agent_namespaces,
    index_agent_pods_by_node,
    select_agent_pods,
)
from pinfold.support.output import print_line
from pinfold.tools.kubectl.client import MAX_NAMES, PODS, TOPOLOGIES, ForbiddenError, Kubectl, Selection

_FEW_NODES = 3  # counting the cluster's nodes would cost more than it can save
_MAX_SHARE = 0.1  # of the cluster's nodes; each node takes two runs of kubectl, so one list is faster for more


def fetch_fleet(kubectl: Kubectl, agent_selector: str, node_names: Collection[str] | None = None) -> Fleet:
    """Read the node status that the pinfold agents have published, and list the agent pods. Raises AgentError.

    node_names: the nodes that the result must have; None for all.
    """
    if node_names is not None and _is_cheaper_by_name(kubectl, len(node_names)):
        names = sorted(node_names)
        objects = kubectl.list_each([Selection(TOPOLOGIES, fields=f"metadata.name={name}") for name in names])
        agents = [Selection(PODS, labels=agent_selector, fields=f"spec.nodeName={name}") for name in names]
    else:
        node_names, objects, agents = (
            None,
            kubectl.list(Selection(TOPOLOGIES)),
            [Selection(PODS, labels=agent_selector)],
        )
    published = {decode_object_name(each): decode_published_topology(each) for each in objects}
    now = time.time()
    try:
        labelled = list(kubectl.list_each(agents))
        witnesses: Iterable[PublishedTopology] = published.values()
        if node_names is not None and labelled and not find_agent_namespaces(witnesses):
            witnesses = _find_witness(kubectl)
        pods = index_agent_pods_by_node(select_agent_pods(labelled, witnesses))
    except ForbiddenError:
        print_line(
            "Warning: not allowed to list pods in all namespaces, "
            "so a stopped agent is detected only when its heartbeat expires.",
            err=True,
        )
        pods = None
    return Fleet(published, pods, agent_selector, now)


def _is_cheaper_by_name(kubectl: Kubectl, count: int) -> bool:
    if count <= _FEW_NODES:
        return True
    total = kubectl.peek(TOPOLOGIES)[1]
    return count <= (MAX_NAMES if total is None else _MAX_SHARE * total)


def _find_witness(kubectl: Kubectl) -> list[PublishedTopology]:
    """Return the object of another node that shows where pinfold is installed, if there is one."""
    for each in map(decode_published_topology, chain(kubectl.peek(TOPOLOGIES)[0], kubectl.list(Selection(TOPOLOGIES)))):
        if find_agent_namespaces([each]):
            return [each]
    return []
