"""Encodes a node's NodeResourceTopology object (topology.node.k8s.io/v1alpha2).

By convention, each NUMA node is a zone named `node-<id>` of type `Node`, and costs are the ACPI distances.
Allocatable is capacity minus reserved resources. Available is allocatable minus exclusive allocations.

The pod fingerprint is `pfp0v001` followed by a hash of the pod names. A scheduler replaces its cached reservations
with the object only if the fingerprint matches the pods that it knows.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import reduce
from typing import Any

from pinfold.errors import AgentError
from pinfold.model.derived import IncrementalCache
from pinfold.model.quantity import ZERO, Quantity
from pinfold.occupancy.formats.report import zone_name
from pinfold.occupancy.rules.values import Amounts, NodePolicies, Occupancy, Zone

API_VERSION = "topology.node.k8s.io/v1alpha2"
KIND = "NodeResourceTopology"
PLURAL = "noderesourcetopologies"
PREFIX = "pfp0v001"
ATTRIBUTE = "nodeTopologyPodsFingerprint"
METHOD_ATTRIBUTE = "nodeTopologyPodsFingerprintMethod"
SETTLED = "pinfold/settled"
_SCHEDULER_MAX_NUMA_ID = 64
_MAX_SCORED_NUMA_NODES = 16  # above this many NUMA nodes, scoring takes about a second per pod
_ASSUMED_ZONES = 8  # the schedulers' default; with more NUMA nodes, scores would become negative

# policy -> scope -> value of `topologyPolicies`, which is deprecated but still read as a fallback
_DEPRECATED_POLICY_NAMES: Mapping[str, Mapping[str, str]] = frozendict(
    {
        "none": {"container": "None", "pod": "None"},
        "best-effort": {"container": "BestEffortContainerLevel", "pod": "BestEffortPodLevel"},
        "restricted": {"container": "RestrictedContainerLevel", "pod": "RestrictedPodLevel"},
        "single-numa-node": {"container": "SingleNUMANodeContainerLevel", "pod": "SingleNUMANodePodLevel"},
    }
)


class SparseNUMAIdsError(AgentError):
    """The machine's NUMA IDs would crash schedulers that read its NodeResourceTopology object."""

    hint = (
        "without a NodeResourceTopology object, pinfold's scheduler binds no pinned pod to this node, and others skip "
        "NUMA filtering; set reports.kubernetes.sparseNUMAIds to publish it anyway"
    )


class ManyNUMANodesError(SparseNUMAIdsError):
    """The machine has so many NUMA nodes that a scheduler would stall while trying every combination of them."""


def check_schedulers(report: Occupancy) -> None:
    """Run `check_numa_layout` for the node of a report."""
    check_numa_layout([zone.node for zone in report.zones], report.policies.topology)


def check_numa_layout(nodes: Sequence[int], topology_policy: str) -> None:
    """Raise SparseNUMAIdsError if these NUMA nodes would crash or stall the NodeResourceTopologyMatch plugin.

    With scoringStrategy LeastNUMANodes, this scheduler plugin tries all 2^n sets of NUMA nodes for a pod that does not
    fit (least_numa.go). Nodes with the single-numa-node policy are safe, because the plugin filters them out before
    scoring.
    """
    check_numa_ids(nodes)
    if len(nodes) > _MAX_SCORED_NUMA_NODES and topology_policy != "single-numa-node":
        raise ManyNUMANodesError(
            f"{len(nodes)} NUMA nodes would stall schedulers that use scoringStrategy LeastNUMANodes"
        )


def check_numa_ids(nodes: Iterable[int]) -> None:
    """Raise SparseNUMAIdsError if these NUMA IDs would crash a scheduler's NodeResourceTopologyMatch plugin.

    The plugin ignores IDs above 64 and uses the rest as list indexes. The index is out of range if the IDs have gaps
    (score.go) or if an ID is exactly 64 (pluginhelpers.go).
    """
    known = sorted(node for node in nodes if node <= _SCHEDULER_MAX_NUMA_ID)
    if known and known[-1] == _SCHEDULER_MAX_NUMA_ID:
        raise SparseNUMAIdsError(
            f"NUMA ID {_SCHEDULER_MAX_NUMA_ID} would crash schedulers that use NodeResourceTopologyMatch"
        )
    if known and known[-1] >= len(known):
        ids = ", ".join(map(str, known))
        raise SparseNUMAIdsError(
            f"NUMA IDs {ids} have gaps, which would crash schedulers that use NodeResourceTopologyMatch"
        )


def encode_node_resource_topology(
    report: Occupancy,
    *,
    node_uid: str = "",
    pods_fingerprint: bool = False,
    running_pods_only: bool = False,
    settled: str = "",
    renewed: bool = False,
    fingerprints: PodFingerprintCache | None = None,
) -> dict[str, Any]:
    """Return the NodeResourceTopology object to send to the API server.

    node_uid: the UID of the Node that owns the object, or "" for no owner.
    pods_fingerprint: whether to include the pod fingerprint, which schedulers with a reservation cache require.
    running_pods_only: whether to fingerprint only Running pods, for schedulers with informerMode: Shared.
    settled: an opaque annotation value that the caller changes to make schedulers retry pending pods.
    renewed: a flag that the caller toggles to change an attribute, which makes a caching scheduler reread the object.
    fingerprints: a cache of pod name hashes that is shared between calls, so that only new pods are hashed.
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
        "topologyPolicies": [_DEPRECATED_POLICY_NAMES[report.policies.topology][report.policies.scope]],
        "attributes": [
            *_encode_policy_attributes(report.policies, max(len(report.zones), _ASSUMED_ZONES) + renewed),
            *(
                _encode_fingerprint_attributes(report, running_pods_only, fingerprints or PodFingerprintCache())
                if pods_fingerprint
                else ()
            ),
        ],
        "zones": [_encode_zone(zone) for zone in _zones_with_machine_wide_memory(report)],
    }


def offers_less(before: Occupancy, after: Occupancy) -> bool:
    """Return whether a NUMA node's available resources decreased although the set of pods is unchanged.

    This happens when the agent is paused or a pod is resized. A caching scheduler can miss the decrease, because it
    rereads the object only after pods fail to fit on the node or an attribute changes (attr_watch.go).
    """

    def get_available_amounts(report: Occupancy) -> dict[tuple[int, str], int]:
        resources = ((zone.node, name, each) for zone in report.zones for name, each in zone.resources.items())
        return {(node, name): _get_available_amount(each) for node, name, each in resources}

    def get_pod_names(report: Occupancy) -> set[tuple[str, str]]:
        return {(pod.namespace, pod.name) for pod in report.pods.values() if report.bound is None} | {
            (pod.namespace, pod.name) for pod in report.bound or ()
        }

    had = get_available_amounts(before)
    return any(size < had.get(key, size) for key, size in get_available_amounts(after).items()) and get_pod_names(
        before
    ) == get_pod_names(after)


def is_emptied(before: Occupancy, after: Occupancy, *, running_pods_only: bool) -> bool:
    """Return whether the node's last pod was removed between two reports. Only pods that the scheduler tracks count.

    This case needs special handling, because the scheduler does not refresh its cache for an empty node
    (overreserve.go). The node would appear full until an attribute of its NodeResourceTopology object changes.
    """
    if any(_find_pods_counted_by_scheduler(after, running_pods_only)):
        return False
    return any(_find_pods_counted_by_scheduler(before, running_pods_only)) or bool(
        before.pods.keys() - after.pods.keys()
    )


def _encode_policy_attributes(policies: NodePolicies, max_numa_nodes: int) -> list[dict[str, str]]:
    named = {
        "topologyManagerPolicy": policies.topology,
        "topologyManagerScope": policies.scope,
        "cpuManagerPolicy": policies.cpu,
        "memoryManagerPolicy": policies.memory,
        "topologyManagerMaxNUMANodes": str(max_numa_nodes),
    }
    return [{"name": name, "value": value} for name, value in named.items()]


def _encode_fingerprint_attributes(
    report: Occupancy, running_pods_only: bool, fingerprint_cache: PodFingerprintCache
) -> list[dict[str, str]]:
    value = fingerprint_cache.compute(_find_pods_counted_by_scheduler(report, running_pods_only))
    return [{"name": ATTRIBUTE, "value": value}, {"name": METHOD_ATTRIBUTE, "value": "all"}]


def _find_pods_counted_by_scheduler(report: Occupancy, running_pods_only: bool) -> Iterable[tuple[str, str]]:
    """Return the pods that a scheduler includes in the node's pod fingerprint.

    These are the pods that are bound to the node and not Pending. Completed pods are included.
    Source: podprovider.go, IsPodRelevantDedicated.
    """
    if report.bound is None:
        return ((pod.namespace, pod.name) for pod in report.pods.values())
    if running_pods_only:
        return ((pod.namespace, pod.name) for pod in report.bound if pod.phase == "Running")
    return ((pod.namespace, pod.name) for pod in report.bound if pod.phase != "Pending")


def _zones_with_machine_wide_memory(report: Occupancy) -> Iterable[Zone]:
    """Return the report's NUMA zones. With memoryManagerPolicy None, each zone reports the whole machine's memory.

    With that policy, a pod can use memory from any NUMA node. Per-zone amounts would make NodeResourceTopologyMatch
    reject pods larger than one zone. Omitting memory would make it reject every Guaranteed pod (filter.go).
    """
    if report.policies.memory != "None":
        return report.zones
    kinds: dict[str, list[Amounts]] = {}
    for zone in report.zones:
        for kind, amounts in zone.resources.items():
            if kind != "cpu":
                kinds.setdefault(kind, []).append(amounts)
    whole = {kind: _sum_amounts(report, kind, amounts) for kind, amounts in sorted(kinds.items())}
    return [replace(zone, resources={**zone.resources, **whole}) for zone in report.zones]


def _sum_amounts(report: Occupancy, kind: str, zone_amounts: Sequence[Amounts]) -> Amounts:
    available = sum(zone.free if zone.available is None else zone.available for zone in zone_amounts)
    if not report.bound and kind in report.allocatable and zone_amounts[0].available is not None:
        # Without a kubelet, each zone offers the same unrequested bytes, which must count only once.
        unrequested = report.allocatable[kind] - report.totals.get(kind, ZERO)
        available = min(available, unrequested.value())
    allocatable = sum(zone.allocatable for zone in zone_amounts)
    return Amounts(sum(zone.capacity for zone in zone_amounts), allocatable, 0, allocatable, available)


def _encode_zone(zone: Zone) -> dict[str, Any]:
    return {
        "name": zone_name(zone.node),
        "type": "Node",
        "costs": [{"name": zone_name(node), "value": distance} for node, distance in zone.distances.items()],
        "resources": [
            {"name": name, **_encode_amounts(amounts)} for name, amounts in {**zone.resources, **zone.devices}.items()
        ],
    }


def _encode_amounts(amounts: Amounts) -> dict[str, str]:
    """Encode a zone's capacity, allocatable and available amounts, clamped so that 0 <= available <= allocatable <= capacity."""
    return {
        "capacity": str(Quantity.of(max(amounts.capacity, amounts.allocatable))),
        "allocatable": str(Quantity.of(amounts.allocatable)),
        "available": str(Quantity.of(_get_available_amount(amounts))),
    }


def _get_available_amount(amounts: Amounts) -> int:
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


class PodFingerprintCache:
    """A pod fingerprint cache that hashes only the pods added since the previous call."""

    def __init__(self) -> None:
        self._hashes: IncrementalCache[tuple[str, str], int] = IncrementalCache()
        self._last: tuple[list[tuple[str, str]], str] | None = None

    def compute(self, pods: Iterable[tuple[str, str]]) -> str:
        """Return the fingerprint of these (namespace, name) pairs. Their order does not matter.

        Each pod's name is hashed with the hash of its namespace as the seed. The sorted hashes are then hashed together.
        Source: k8stopologyawareschedwg/podfingerprint.
        """
        names = list(pods)
        if self._last is None or self._last[0] != names:
            hashes = self._hashes.update(
                lambda pod: xxh64(pod[1].encode(), xxh64(pod[0].encode())), dict.fromkeys(names)
            )
            data = struct.pack(f"<{len(names)}Q", *sorted(hashes[name] for name in names))
            self._last = names, f"{PREFIX}{xxh64(data):016x}"
        return self._last[1]


def xxh64(data: bytes, seed: int = 0) -> int:
    """Return the XXH64 hash as an unsigned 64-bit integer (xxHash specification 0.1.1)."""
    position, length = 0, len(data)
    if length >= 32:
        lanes = [(seed + _P1 + _P2) & _MASK, (seed + _P2) & _MASK, seed & _MASK, (seed - _P1) & _MASK]
        position = length - length % 32
        words = struct.unpack_from(f"<{position // 8}Q", data)
        lanes = [reduce(_xxh64_round, words[index::4], lane) for index, lane in enumerate(lanes)]
        digest = sum(_rotate_left(lane, turn) for lane, turn in zip(lanes, (1, 7, 12, 18), strict=True)) & _MASK
        for lane in lanes:
            digest = ((digest ^ _xxh64_round(0, lane)) * _P1 + _P4) & _MASK
    else:
        digest = (seed + _P5) & _MASK
    return _xxh64_avalanche(_xxh64_hash_remaining_bytes((digest + length) & _MASK, data[position:]))


def _xxh64_round(lane: int, word: int) -> int:
    return _rotate_left((lane + word * _P2) & _MASK, 31) * _P1 & _MASK


def _xxh64_hash_remaining_bytes(digest: int, remaining: bytes) -> int:
    while len(remaining) >= 8:
        digest ^= _xxh64_round(0, int.from_bytes(remaining[:8], "little"))
        digest = (_rotate_left(digest, 27) * _P1 + _P4) & _MASK
        remaining = remaining[8:]
    if len(remaining) >= 4:
        digest ^= int.from_bytes(remaining[:4], "little") * _P1 & _MASK
        digest = (_rotate_left(digest, 23) * _P2 + _P3) & _MASK
        remaining = remaining[4:]
    for byte in remaining:
        digest = _rotate_left(digest ^ byte * _P5 & _MASK, 11) * _P1 & _MASK
    return digest


def _xxh64_avalanche(digest: int) -> int:
    digest = (digest ^ digest >> 33) * _P2 & _MASK
    digest = (digest ^ digest >> 29) * _P3 & _MASK
    return digest ^ digest >> 32


def _rotate_left(value: int, bits: int) -> int:
    return (value << bits | value >> 64 - bits) & _MASK
