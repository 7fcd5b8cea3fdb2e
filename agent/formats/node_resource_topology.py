"""The NodeResourceTopology object of a node (topology.node.k8s.io/v1alpha2): NUMA zones with what they have and what is left.

Conventions of the field: a zone per NUMA node called `node-<id>`, type `Node`; costs are the ACPI distances; allocatable is
capacity without what is reserved there, available is allocatable without what is held exclusively.

Its pods fingerprint is `pfp0v001` and a hash over the names of pods. A scheduler compares it with the pods it knows of: only
an object about the same pods may replace what it has reserved.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from typing import Any

from agent.errors import AgentError
from agent.formats.occupancy import zone_name
from agent.model.derived import Derived
from agent.model.occupancy import Amounts, NodePolicies, Occupancy, Zone
from agent.model.quantity import Quantity

API_VERSION = "topology.node.k8s.io/v1alpha2"
KIND = "NodeResourceTopology"
PLURAL = "noderesourcetopologies"
PREFIX = "pfp0v001"
ATTRIBUTE = "nodeTopologyPodsFingerprint"
METHOD_ATTRIBUTE = "nodeTopologyPodsFingerprintMethod"
SETTLED = "pinfold/settled"
_LISTED_IDS = 64
_MOST_SETS_OF = 16  # NUMA nodes: a second for each pod
_ASSUMED_ZONES = 8  # by schedulers where nothing is stated; scores of a machine with more would fall below 0

# what `topologyPolicies`, deprecated and still read as a fallback, calls a policy in a scope
_DEPRECATED: Mapping[str, Mapping[str, str]] = {
    "none": {"container": "None", "pod": "None"},
    "best-effort": {"container": "BestEffortContainerLevel", "pod": "BestEffortPodLevel"},
    "restricted": {"container": "RestrictedContainerLevel", "pod": "RestrictedPodLevel"},
    "single-numa-node": {"container": "SingleNUMANodeContainerLevel", "pod": "SingleNUMANodePodLevel"},
}


class SparseNUMAIdsError(AgentError):
    """This machine's object would end schedulers."""

    hint = "schedulers then pass this node without looking at its zones; reports.kubernetes.sparseNUMAIds writes it all the same"


class ManyNUMANodesError(SparseNUMAIdsError):
    """A scheduler would try all sets of this machine's NUMA nodes."""


def check_schedulers(report: Occupancy) -> None:
    """Raises SparseNUMAIdsError for an object that would harm a scheduler with the plugin NodeResourceTopologyMatch.

    With scoringStrategy LeastNUMANodes it tries all 2^n sets of NUMA nodes for a pod that finds no room (least_numa.go). With the
    policy single-numa-node it passes over such a node before.
    """
    check_numa_ids(zone.node for zone in report.zones)
    if len(report.zones) > _MOST_SETS_OF and report.policies.topology != "single-numa-node":
        raise ManyNUMANodesError(
            f"{len(report.zones)} NUMA nodes hold up schedulers with scoringStrategy LeastNUMANodes"
        )


def check_numa_ids(nodes: Iterable[int]) -> None:
    """Raises SparseNUMAIdsError for NUMA ids that would end a scheduler with the plugin NodeResourceTopologyMatch.

    The plugin passes over ids above 64, and takes each of the others as an index into the list of them (score.go), and into a
    list of 64 (pluginhelpers.go).
    """
    known = sorted(node for node in nodes if node <= _LISTED_IDS)
    if known and known[-1] == _LISTED_IDS:
        raise SparseNUMAIdsError(f"the NUMA id {_LISTED_IDS} ends schedulers with NodeResourceTopologyMatch")
    if known and known[-1] >= len(known):
        ids = ", ".join(map(str, known))
        raise SparseNUMAIdsError(f"the NUMA ids {ids} have gaps, which ends schedulers with NodeResourceTopologyMatch")


def encode_node_resource_topology(
    report: Occupancy,
    *,
    node_uid: str = "",
    pods_fingerprint: bool = False,
    running_pods_only: bool = False,
    settled: str = "",
    renewed: bool = False,
    fingerprints: Fingerprints | None = None,
) -> dict[str, Any]:
    """The object as an API server takes it. node_uid: of the Node object that shall own it; "" for no owner.

    pods_fingerprint: also say which pods it is about, for schedulers that reserve beyond what they see here.
    running_pods_only: such a scheduler counts only pods that are Running (informerMode: Shared).
    settled: the value of an annotation that means nothing. A change of it makes schedulers try waiting pods again.
    renewed: another value than before has a scheduler with a cache read the object again: `offers_less`, `is_emptied`.
    fingerprints: kept between calls, so that only new pods are hashed.
    """
    metadata: dict[str, Any] = {"name": report.node}
    if node_uid:
        owner = {"apiVersion": "v1", "kind": "Node", "name": report.node, "uid": node_uid}
        metadata["ownerReferences"] = [owner]
    annotations = {**({SETTLED: settled} if settled else {}), **(report.status.node if report.status else {})}
    if annotations:
        metadata["annotations"] = annotations
    return {
        "apiVersion": API_VERSION,
        "kind": KIND,
        "metadata": metadata,
        "topologyPolicies": [_DEPRECATED[report.policies.topology][report.policies.scope]],
        "attributes": [
            *_attributes(report.policies, max(len(report.zones), _ASSUMED_ZONES) + renewed),
            *(_fingerprint(report, running_pods_only, fingerprints or Fingerprints()) if pods_fingerprint else ()),
        ],
        "zones": [_zone(zone) for zone in _with_shared_memory(report)],
    }


def offers_less(before: Occupancy, after: Occupancy) -> bool:
    """Whether a NUMA node has less for a pod than before although no other pods are here: after a pause, or a resize.

    A scheduler with a cache reads an object again where pods did not fit, or where its attributes have changed (attr_watch.go).
    """

    def amounts(report: Occupancy) -> dict[tuple[int, str], int]:
        resources = ((zone.node, name, each) for zone in report.zones for name, each in zone.resources.items())
        return {(node, name): _available(each) for node, name, each in resources}

    def pods(report: Occupancy) -> set[tuple[str, str]]:
        return {(pod.namespace, pod.name) for pod in report.pods.values() if report.bound is None} | {
            (pod.namespace, pod.name) for pod in report.bound or ()
        }

    had = amounts(before)
    return any(size < had.get(key, size) for key, size in amounts(after).items()) and pods(before) == pods(after)


def is_emptied(before: Occupancy, after: Occupancy, *, running_pods_only: bool) -> bool:
    """Whether a pod has gone, and none is left that a scheduler counts.

    Its cache compares no fingerprint of such a node (overreserve.go), so the node stays full there until an attribute changes.
    """
    if any(_counted(after, running_pods_only)):
        return False
    return any(_counted(before, running_pods_only)) or bool(before.pods.keys() - after.pods.keys())


def _attributes(policies: NodePolicies, most_nodes: int) -> list[dict[str, str]]:
    named = {
        "topologyManagerPolicy": policies.topology,
        "topologyManagerScope": policies.scope,
        "cpuManagerPolicy": policies.cpu,
        "memoryManagerPolicy": policies.memory,
        "topologyManagerMaxNUMANodes": str(most_nodes),
    }
    return [{"name": name, "value": value} for name, value in named.items()]


def _fingerprint(report: Occupancy, running_only: bool, fingerprints: Fingerprints) -> list[dict[str, str]]:
    value = fingerprints.of(_counted(report, running_only))
    return [{"name": ATTRIBUTE, "value": value}, {"name": METHOD_ATTRIBUTE, "value": "all"}]


def _counted(report: Occupancy, running_only: bool) -> Iterable[tuple[str, str]]:
    """A scheduler counts all pods that are bound and not Pending, finished ones too (podprovider.go, IsPodRelevantDedicated)."""
    if report.bound is None:
        return ((pod.namespace, pod.name) for pod in report.pods.values())
    if running_only:
        return ((pod.namespace, pod.name) for pod in report.bound if pod.phase == "Running")
    return ((pod.namespace, pod.name) for pod in report.bound if pod.phase != "Pending")


def _with_shared_memory(report: Occupancy) -> Iterable[Zone]:
    """The zones. With memoryManagerPolicy None a pod can have memory of every node, so each zone shows that of the machine.

    A scheduler with NodeResourceTopologyMatch would never place a pod that is larger than its zone, and refuses every Guaranteed
    pod where zones have no memory at all (filter.go).
    """
    if report.policies.memory != "None":
        return report.zones
    kinds: dict[str, list[Amounts]] = {}
    for zone in report.zones:
        for kind, amounts in zone.resources.items():
            if kind != "cpu":
                kinds.setdefault(kind, []).append(amounts)
    whole = {kind: _sum(amounts) for kind, amounts in sorted(kinds.items())}
    return [replace(zone, resources={**zone.resources, **whole}) for zone in report.zones]


def _sum(zones: Sequence[Amounts]) -> Amounts:
    free = sum(zone.free if zone.available is None else zone.available for zone in zones)
    return Amounts(sum(zone.capacity for zone in zones), sum(zone.allocatable for zone in zones), 0, free)


def _zone(zone: Zone) -> dict[str, Any]:
    return {
        "name": zone_name(zone.node),
        "type": "Node",
        "costs": [{"name": zone_name(node), "value": distance} for node, distance in zone.distances.items()],
        "resources": [
            {"name": name, **_amounts(amounts)} for name, amounts in {**zone.resources, **zone.devices}.items()
        ],
    }


def _amounts(amounts: Amounts) -> dict[str, str]:
    """Never negative, and never more allocatable than capacity, also while a node holds more than it has left."""
    return {
        "capacity": str(Quantity.of(max(amounts.capacity, amounts.allocatable))),
        "allocatable": str(Quantity.of(amounts.allocatable)),
        "available": str(Quantity.of(_available(amounts))),
    }


def _available(amounts: Amounts) -> int:
    free = amounts.free if amounts.available is None else amounts.available
    return max(min(free, amounts.allocatable), 0)


_MASK = (1 << 64) - 1
_P1, _P2, _P3, _P4, _P5 = (
    0x9E3779B185EBCA87,
    0xC2B2AE3D27D4EB4F,
    0x165667B19E3779F9,
    0x85EBCA77C2B2AE63,
    0x27D4EB2F165667C5,
)


def fingerprint(pods: Iterable[tuple[str, str]]) -> str:
    """The fingerprint of these (namespace, name) pairs, in any order.

    Each pod is hashed as its name, seeded with the hash of its namespace; the hashes, sorted, are hashed in order. Source:
    k8stopologyawareschedwg/podfingerprint.
    """
    return Fingerprints().of(pods)


class Fingerprints:
    """Computes `fingerprint` repeatedly, hashing only the pods that the previous call did not have."""

    def __init__(self) -> None:
        self._hashes: Derived[tuple[str, str], int] = Derived()
        self._last: tuple[list[tuple[str, str]], str] | None = None

    def of(self, pods: Iterable[tuple[str, str]]) -> str:
        """Return the fingerprint of these (namespace, name) pairs."""
        names = list(pods)
        if self._last is None or self._last[0] != names:
            hashes = self._hashes.update(
                lambda pod: xxh64(pod[1].encode(), xxh64(pod[0].encode())), dict.fromkeys(names)
            )
            data = struct.pack(f"<{len(names)}Q", *sorted(hashes[name] for name in names))
            self._last = names, f"{PREFIX}{xxh64(data):016x}"
        return self._last[1]


def xxh64(data: bytes, seed: int = 0) -> int:
    """XXH64 as an unsigned 64-bit number (xxHash fast digest algorithm, version 0.1.1)."""
    position, length = 0, len(data)
    if length >= 32:
        lanes = [(seed + _P1 + _P2) & _MASK, (seed + _P2) & _MASK, seed & _MASK, (seed - _P1) & _MASK]
        position = length - length % 32
        words = struct.unpack_from(f"<{position // 8}Q", data)
        lanes = [reduce(_round, words[index::4], lane) for index, lane in enumerate(lanes)]
        digest = sum(_rotate(lane, turn) for lane, turn in zip(lanes, (1, 7, 12, 18), strict=True)) & _MASK
        for lane in lanes:
            digest = ((digest ^ _round(0, lane)) * _P1 + _P4) & _MASK
    else:
        digest = (seed + _P5) & _MASK
    return _avalanche(_tail((digest + length) & _MASK, data[position:]))


def _round(lane: int, word: int) -> int:
    return _rotate((lane + word * _P2) & _MASK, 31) * _P1 & _MASK


def _tail(digest: int, rest: bytes) -> int:
    while len(rest) >= 8:
        digest ^= _round(0, int.from_bytes(rest[:8], "little"))
        digest = (_rotate(digest, 27) * _P1 + _P4) & _MASK
        rest = rest[8:]
    if len(rest) >= 4:
        digest ^= int.from_bytes(rest[:4], "little") * _P1 & _MASK
        digest = (_rotate(digest, 23) * _P2 + _P3) & _MASK
        rest = rest[4:]
    for byte in rest:
        digest = _rotate(digest ^ byte * _P5 & _MASK, 11) * _P1 & _MASK
    return digest


def _avalanche(digest: int) -> int:
    digest = (digest ^ digest >> 33) * _P2 & _MASK
    digest = (digest ^ digest >> 29) * _P3 & _MASK
    return digest ^ digest >> 32


def _rotate(value: int, turn: int) -> int:
    return (value << turn | value >> 64 - turn) & _MASK
