"""Tracks the devices that the node's pods claim through DRA, as one input of the allocation decisions.

The watch uses the connection of `sources.apiserver`, and reads each claim of a pod once. The chart's role and the
kubelet's credentials both allow that.

A pod waits for its claims for at most `podResources.upstream.waitSeconds`. Once the runtime creates its container, it waits for
half of `enforcement.nri.waitSeconds`, and at most 0.5 s. It waits less if the API server rejects the requests. It is then
pinned without the unknown devices, and marked as misaligned. The watch keeps trying, and the mark is corrected later.
"""

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path

from pinfold.config.resolve.sources import is_cluster_node, node_name, resolve_apiserver_connection
from pinfold.config.schema import Config, UpstreamSection
from pinfold.daemon.decide.state import Snapshot
from pinfold.daemon.features import Feature
from pinfold.model.devices import DeviceNodes
from pinfold.model.resource_claims import NO_CLAIMS, ClaimReference, PodClaims
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.pods.device_locality import locate_slice_devices
from pinfold.pods.sources.manifests import ManifestListing
from pinfold.policies.managers import Managers
from pinfold.reconcile.devices.claimed import ClaimableDevices, index_slices, resolve_claims
from pinfold.reconcile.observation import Observation
from pinfold.topology.machine import Machine
lazy from pinfold.daemon.observe.claim_readers import ClaimKey, ClaimReader, SliceWatch
lazy from pinfold.support.kube.access import ConnectionSettings


@dataclass(slots=True)
class _TrackedPod:
    namespace: str
    references: tuple[ClaimReference, ...]
    deadline: float  # when it stops waiting for its claims, on the monotonic clock
    claims: PodClaims | None = None  # set once they are complete, because a driver may withdraw a device that is in use


class ClaimWatch(Feature):
    """Follows the claims of the node's pods. Used only by the reconcile loop.

    Nothing is requested until the node has a topology policy and several NUMA nodes.

    on_change: wakes the loop; called from other threads.
    get_starting_pods: returns the UIDs of the pods without an allocation whose containers the runtime has tried to create.
    """

    name = "resource claims"

    def __init__(
        self, config: Config, on_change: Callable[[], None], get_starting_pods: Callable[[], frozenset[str]]
    ) -> None:
        self._config = config
        self._connection = resolve_apiserver_connection(config) if is_cluster_node(config) else None
        self._on_change = on_change
        self._get_starting_pods = get_starting_pods
        self._wait_seconds = (config.upstream or UpstreamSection()).waitSeconds
        nri = config.enforcement.nri
        # The runtime waits for at most a second by default. After that, the container would start unpinned, or be rejected.
        self._start_wait_seconds = min(nri.waitSeconds, 1.0) / 2 if nri is not None else 0.0
        self._readers: tuple[SliceWatch, ClaimReader] | None = None
        self._pods: dict[str, _TrackedPod] = {}
        self._numa_nodes: frozenset[int] = frozenset()
        self._indexed: object = None  # the snapshot of the slices in `_claimable`
        self._claimable = ClaimableDevices()
        self._timer: threading.Timer | None = None
        self._timer_due = inf

    def stop(self) -> None:
        """Stop the threads."""
        self._wake_at(inf)
        for reader in self._readers or ():
            reader.loop.worker.stop()

    def observe(self, snapshot: Snapshot, seen: Observation, listing: ManifestListing) -> Observation:
        claims, claimable = self.update(snapshot.rules.managers, snapshot.state, seen.wanted)
        if not claims and not claimable:
            return seen
        return replace(seen, devices=replace(seen.devices, claims=claims, claimable=claimable))

    def suspend(self, seen: Observation) -> Observation:
        awaited = PodClaims(unknown="they cannot be read because of an internal error", is_awaited=True)
        claims = {desired.pod.uid: awaited for desired in seen.wanted if desired.claims}
        for uid, tracked in self._pods.items():
            claims[uid] = tracked.claims or awaited
        return replace(seen, devices=replace(seen.devices, claims=claims, claimable=self._claimable.by_driver))

    def update(
        self, managers: Managers, state: State, listed: Sequence[DesiredPod]
    ) -> tuple[Mapping[str, PodClaims], DeviceNodes]:
        """Return the claims of the pods by UID, and the node's claimable devices by driver."""
        if not managers.aligned or managers.machine.numa_mask.bit_count() < 2:
            return {}, {}
        now = time.monotonic()
        has_new_pods = self._track(state, listed, now)
        if self._connection is None:
            return dict.fromkeys(self._pods, replace(NO_CLAIMS, unknown=NO_API_SERVER)), {}
        slices, reader = self._readers = self._readers or self._start_readers(self._connection)
        if has_new_pods and slices.has_failed:
            slices.loop.run_now()
        self._index(slices, list_numa_nodes_with_cpus(managers.machine))
        claims = self._resolve(slices, reader, now)
        self._wake_at(min((self._pods[uid].deadline for uid in claims if claims[uid].is_awaited), default=inf))
        return claims, self._claimable.by_driver

    def _start_readers(self, connection: ConnectionSettings) -> tuple[SliceWatch, ClaimReader]:
        locate = partial(locate_slice_devices, root=Path(self._config.node.root))
        slices = SliceWatch(connection, node_name(self._config), locate, self._on_change)
        reader = ClaimReader(connection, self._on_change)
        slices.loop.worker.start()
        reader.loop.worker.start()
        return slices, reader

    def _track(self, state: State, listed: Sequence[DesiredPod], now: float) -> bool:
        """Update the pods, and return whether one is new. An admitted pod stays, because a starting kubelet lists none."""
        before = self._pods
        self._pods = {uid: tracked for uid, tracked in before.items() if uid in state.pods}
        for desired in listed:
            if desired.claims and not desired.terminal:
                pod = desired.pod
                tracked = before.get(pod.uid)
                if tracked is None or (tracked.claims is None and tracked.references != desired.claims):
                    deadline = now + self._wait_seconds if tracked is None else tracked.deadline
                    tracked = _TrackedPod(pod.namespace, desired.claims, deadline)
                self._pods[pod.uid] = tracked
        for uid in self._get_starting_pods() & self._pods.keys():
            self._pods[uid].deadline = min(self._pods[uid].deadline, now + self._start_wait_seconds)
        return not self._pods.keys() <= before.keys()

    def _index(self, slices: SliceWatch, numa_nodes: frozenset[int]) -> None:
        snapshot = slices.snapshot
        if numa_nodes != self._numa_nodes:
            for tracked in self._pods.values():
                tracked.claims = None
        elif snapshot is self._indexed:
            return
        self._indexed = snapshot
        self._numa_nodes = numa_nodes
        self._claimable = replace(index_slices(snapshot[0], numa_nodes, node_name(self._config)), error=snapshot[1])

    def _resolve(self, slices: SliceWatch, reader: ClaimReader, now: float) -> dict[str, PodClaims]:
        resolved: dict[str, PodClaims] = {}
        wanted: list[ClaimKey] = []
        for uid, tracked in self._pods.items():
            if tracked.claims is not None:
                resolved[uid] = tracked.claims
                continue
            names = sorted({reference.claim for reference in tracked.references if reference.claim})
            keys = [ClaimKey(uid, tracked.namespace, name) for name in names]
            wanted += keys
            reads = {key.name: read for key in keys if (read := reader.reads.get(key)) is not None}
            results = {name: read.result for name, read in reads.items()}
            claims = resolve_claims(tracked.references, results, self._claimable)
            if not claims.unknown:
                tracked.claims = claims
            elif now < tracked.deadline:
                has_failed = any(read.has_failed for read in reads.values())
                lacks_claim = any(isinstance(results.get(reference.claim, ""), str) for reference in tracked.references)
                lacks_slices = slices.has_failed and not lacks_claim
                claims = replace(claims, is_awaited=not (has_failed or lacks_slices))
            resolved[uid] = claims
        reader.want(wanted)
        return resolved

    def _wake_at(self, due: float) -> None:
        if due == self._timer_due:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_due = due
        if due < inf:
            self._timer = threading.Timer(due - time.monotonic(), self._on_change)
            self._timer.daemon = True
            self._timer.start()


NO_API_SERVER = "the agent has no connection to the API server; set sources.apiserver"


def list_numa_nodes_with_cpus(machine: Machine) -> frozenset[int]:
    """Return the NUMA nodes beside whose devices a pod can get CPUs."""
    return frozenset(node for node, cpus in machine.topology.numa_masks.items() if cpus)
