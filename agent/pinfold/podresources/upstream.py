"""Fetches devices and dynamic resources from the kubelet's PodResources API, so that clients only have to query pinfold.

The kubelet is polled in the background with a timeout, so client calls never block on the kubelet. During a kubelet
outage, the cached response is served, and a metric reports its age.
"""

import asyncio
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import quote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from pinfold.errors import AgentError
from pinfold.model.cpuset import MAX_NODES, NodeMask
from pinfold.model.device_counts import CountedDevices
from pinfold.model.devices import DeviceNodes
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.podresources.upstream_changes import DecodedMessages, fingerprint_allocatable, fingerprint_pod, split_pods
from pinfold.podresources.values import Passed, PassedDevices
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto import podresources_v1alpha1_pb2 as v1alpha1
from pinfold.proto.podresources_v1_pb2_grpc import PodResourcesListerStub
from pinfold.support.servers.health import SourceHealth
from pinfold.support.servers.loop import ServingLoop

_log = logging.getLogger("pinfold")  # see pinfold.support.log for the format of log fields
RECEIVE_BYTES = 16 * 1024 * 1024
_CHANNEL = (
    ("grpc.max_receive_message_length", RECEIVE_BYTES),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.http2.bdp_probe", 0),  # a local socket has no latency to measure, and probing keeps gRPC's threads awake
)
_NO_DEVICES = PassedDevices()
# poll interval while a pod waits for its devices; far below the kubelet's limit of 100 calls per second
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.1, 1.0
FIRST_QUIET_SECONDS = 1.0  # poll interval after a change or a new pod; it doubles after each unchanged response
_SHORTEST_PAUSE_SECONDS = 0.05  # all clients of the kubelet share that limit
_RETRY_SECONDS = 5.0  # maximum poll interval after a failure
_LARGE_INVENTORY_BYTES = 64 << 10  # about 1,000 devices


@dataclass(frozen=True, slots=True)
class UpstreamAccess:
    """The connection settings for the upstream PodResources server."""

    path: Path  # the socket path
    period_seconds: float = 60.0  # the poll interval while nothing changes
    timeout_seconds: float = 2.0
    locate: Callable[[], Path] | None = None  # returns the current path, if the kubelet's directory is discovered
    own_sockets: frozenset[Path] = frozenset()  # pinfold's own PodResources sockets


@dataclass(frozen=True, slots=True)
class _Decoded:
    """The devices of one pod, or the node's inventory."""

    devices: PassedDevices
    unknown_nodes: int  # the number of NUMA node IDs that were removed


class UpstreamError(AgentError):
    """The upstream PodResources server cannot be read."""

    hint = "check that the kubelet is running, and set node.kubeletRoot (in the chart, paths.kubeletRoot) to its --root-dir"


class UpstreamPoller:
    """Polls the upstream PodResources server (the kubelet's) in the background.

    The server is polled immediately when a pod with devices arrives or leaves. Further polls follow after 1 s, 2 s, 4 s and
    so on, up to the period, because the kubelet prepares dynamic resources after admission. The backoff saves CPU time: every
    call wakes gRPC's threads dozens of times.

    Receiving a large inventory of devices costs more than admitting a pod. It therefore has a backoff of its own, and a new
    pod causes a request for it only if the pod has or awaits a resource that the inventory lacks. A change of a device's
    health can then take twice `podResources.upstream.periodSeconds` to be noticed.

    get_pod_uids: returns the UIDs of the pods on the node.
    on_change: called after a response that differs from the previous one, and when `error` changes.
    is_pod_waiting: returns whether a pod is waiting for its devices. If so, polling is faster and `on_change` is called after
        each poll.
    get_numa_nodes: returns the machine's NUMA nodes.
    is_enabled: returns whether to poll. Call `request_poll` when it has become true.
    get_awaited_resources: returns the extended resources of the pods that are waiting for their devices.
    """

    def __init__(
        self,
        loop: ServingLoop,
        access: UpstreamAccess,
        get_pod_uids: Callable[[], frozenset[str]],
        on_change: Callable[[], None],
        is_pod_waiting: Callable[[], bool] = lambda: False,
        get_numa_nodes: Callable[[], NodeMask] = lambda: -1,
        is_enabled: Callable[[], bool] = lambda: True,
        *,
        get_awaited_resources: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.is_enabled = is_enabled
        self.has_started_polling = False
        self._path = access.path
        self._channel: grpc.aio.Channel | None = None
        self._loop = loop
        self._access = access
        self._uids = get_pod_uids
        self._changed = on_change
        self._awaited = is_pod_waiting
        self._machine_nodes = get_numa_nodes
        self._get_awaited_resources = get_awaited_resources
        self._unknown_nodes = 0  # NUMA node IDs in the last response that the machine does not have
        self._nodes: NodeMask = 0  # the machine's NUMA nodes, for which the responses were decoded
        self._pods = DecodedMessages(fingerprint_pod, lambda data: _decode_pod(data, self._nodes))
        self._inventories = DecodedMessages(fingerprint_allocatable, lambda data: _decode_inventory(data, self._nodes))
        self._inventory = _Decoded(_NO_DEVICES, 0)
        self._inventory_read_at = -math.inf
        self._inventory_backoff_seconds = FIRST_QUIET_SECONDS
        self._task: asyncio.Task[None] | None = None
        self._due = asyncio.Event()
        self._devices = _NO_DEVICES
        self._last_response_at: float | None = None
        self._last_error = ""
        self._is_unreachable = False  # the last poll failed for a reason other than rate limiting

    def start(self) -> None:
        """Start polling."""
        self._loop.run(self._start_task())

    def stop(self) -> None:
        """Stop polling."""
        self._loop.run(self._cancel_task())

    def request_poll(self) -> None:
        """Request an immediate poll, because a pod with devices has arrived or left."""
        self._loop.call_soon(self._due.set)

    def devices(self) -> PassedDevices:
        """Return the devices from the last response."""
        return self._devices

    @property
    def has_responded(self) -> bool:
        """Whether the server has responded at least once."""
        return self._last_response_at is not None

    @property
    def is_reachable(self) -> bool:
        """Whether the server is considered reachable; also true before the first poll."""
        return not self._is_unreachable

    @property
    def error(self) -> str:
        """Why the devices cannot be read now; empty if the last poll succeeded."""
        reason = self._last_error or ("" if self.has_responded else "no response yet")
        return reason and f"cannot read the kubelet's PodResources socket {self._path}: {reason}"

    def health(self) -> SourceHealth:
        """Return the server's health and the age of its last response, for the metrics."""
        age = None if self._last_response_at is None else time.monotonic() - self._last_response_at
        return SourceHealth(not self._last_error and age is not None, age)

    async def _start_task(self) -> None:
        self._task = asyncio.create_task(self._run())

    async def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        pause, quiet = FIRST_PAUSE_SECONDS, FIRST_QUIET_SECONDS
        try:
            while True:
                due = self._due.is_set()
                self._due.clear()
                self.has_started_polling = self.is_enabled()
                if not self.has_started_polling:
                    await self._due.wait()
                    continue
                try:
                    has_changed = await self._poll_once(await self._connect(), is_requested=due)
                except Exception as error:  # noqa: BLE001 - a bug must not stop polling silently
                    has_changed, self._is_unreachable = False, True
                    self._record_failure(f"internal error: {type(error).__name__}: {error}")
                awaited = self._awaited()
                quiet = FIRST_QUIET_SECONDS if due or has_changed or awaited else 2 * quiet
                quiet = min(quiet, self._access.period_seconds, _RETRY_SECONDS if self._last_error else math.inf)
                wait = quiet
                if awaited:
                    self._changed()
                    pause = FIRST_PAUSE_SECONDS if due else pause
                    wait = min(wait, pause)
                    pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
                else:
                    pause = FIRST_PAUSE_SECONDS
                polled_at = time.monotonic()
                with suppress(TimeoutError):
                    async with asyncio.timeout(wait):
                        await self._due.wait()
                await asyncio.sleep(polled_at + _SHORTEST_PAUSE_SECONDS - time.monotonic())
        finally:
            if self._channel is not None:
                await self._channel.close(None)

    async def _connect(self) -> grpc.aio.Channel:
        """Return the channel. After a failure it is a new one, which has no reconnection backoff and may have a new path."""
        if self._channel is None or self._is_unreachable:
            if self._channel is not None:
                await self._channel.close(None)
            self._path = self._access.locate() if self._access.locate else self._access.path
            self._channel = grpc.aio.insecure_channel(_address(self._path), options=_CHANNEL)
        return self._channel

    async def _poll_once(self, channel: grpc.aio.Channel, *, is_requested: bool) -> bool:
        """Poll the server once; return whether the response has changed.

        The first response after a failure counts as a change, because a restarted kubelet discovers its devices one by one.

        is_requested: whether the pods have changed.
        """
        uids = self._uids()
        if self._path in self._access.own_sockets:
            self._is_unreachable = True
            self._record_failure("this is pinfold's own socket")
            return False
        if (nodes := self._machine_nodes()) != self._nodes:
            self._nodes, self._inventory_read_at = nodes, -math.inf
            self._pods.clear()
            self._inventories.clear()
        try:
            pods = self._pods.decode(split_pods(await self._call(channel, "List")))
            if self._needs_inventory(pods, is_urgent=is_requested or self._awaited()):
                self._update_inventory(await self._call(channel, "GetAllocatableResources"))
        except TimeoutError:
            self._is_unreachable = True
            self._record_failure(f"timed out after {self._access.timeout_seconds:g} s")
            return False
        except grpc.aio.AioRpcError as error:
            self._is_unreachable = error.code() is not grpc.StatusCode.RESOURCE_EXHAUSTED
            self._record_failure(f"{error.code().name}: {error.details()}")
            return False
        except DecodeError:
            self._is_unreachable = True
            self._record_failure("cannot decode the response")
            return False
        recovered = bool(self._last_error)
        if recovered:
            _log.info("upstream PodResources answers again", extra={"facts": {"socket": self._path}})
        odd = sum(each.unknown_nodes for each in (self._inventory, *pods))
        if odd != self._unknown_nodes:
            self._unknown_nodes = odd
            _log.warning("devices on NUMA nodes that this machine lacks", extra={"facts": {"left_out": odd}})
        found = replace(
            self._inventory.devices,
            uids=uids,
            pods={**each.devices.pods for each in pods},
            nodes={**each.devices.nodes for each in pods},
            tokens={**each.devices.tokens for each in pods},
        )
        # without assigned devices, it does not matter which pods the node had at the time of the request
        compared = found if found.pods else replace(found, uids=self._devices.uids)
        has_changed = compared != self._devices or recovered or not self.has_responded
        if found != self._devices:
            self._devices = found  # first, so that no thread sees a response without its devices
        self._last_response_at, self._is_unreachable, self._last_error = time.monotonic(), False, ""
        if has_changed:
            self._changed()
        return has_changed

    async def _call(self, channel: grpc.aio.Channel, method: str) -> bytes:
        """Send an empty request, and return the serialized response. Raises TimeoutError or AioRpcError."""
        # use an asyncio timeout, because a gRPC deadline would set a timer in gRPC's threads for every call
        async with asyncio.timeout(self._access.timeout_seconds):
            call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]
            call = channel.unary_unary(f"/v1.PodResourcesLister/{method}", None, None)
            return await call(b"")

    def _needs_inventory(self, pods: Iterable[_Decoded], *, is_urgent: bool) -> bool:
        """Return whether this poll must request the node's devices too.

        is_urgent: whether a pod may be waiting for the result.
        """
        known, age = self._inventory.devices, time.monotonic() - self._inventory_read_at
        if self._last_error or len(known.allocatable) < _LARGE_INVENTORY_BYTES:
            return True
        held = (*containers.values() for pod in pods for containers in pod.devices.nodes.values())
        awaited = set(self._get_awaited_resources()).union(*held) - {CPU_TOKENS}
        limit = 2 * self._access.period_seconds if is_urgent else self._inventory_backoff_seconds
        return age >= limit or not awaited <= known.allocatable_nodes.keys()

    def _update_inventory(self, response: bytes) -> None:
        """Store the node's devices. Raises DecodeError."""
        before, (self._inventory,) = self._inventory, self._inventories.decode([response])
        is_quiet = (
            not self._last_error and self._inventory.devices.allocatable_nodes == before.devices.allocatable_nodes
        )
        backoff = 2 * self._inventory_backoff_seconds if is_quiet else FIRST_QUIET_SECONDS
        self._inventory_backoff_seconds = min(backoff, self._access.period_seconds)
        self._inventory_read_at = time.monotonic()

    def _record_failure(self, reason: str) -> None:
        if not self._last_error:  # logged once; the age metric shows how long the failure lasts
            facts = {"socket": self._path, "error": reason}
            _log.warning("upstream PodResources does not answer", extra={"facts": facts})
        before, self._last_error = self._last_error, reason
        if reason != before:
            self._changed()


def read_allocatable(path: Path, timeout_seconds: float) -> DeviceNodes:
    """Request the NUMA nodes of all devices from a PodResources server, once. Raises UpstreamError."""
    return _device_numa_nodes(request_allocatable(path, timeout_seconds).devices)


def request_allocatable(path: Path, timeout_seconds: float) -> v1.AllocatableResourcesResponse:
    """Call GetAllocatableResources once. Raises UpstreamError."""
    try:
        with grpc.insecure_channel(_address(path), options=_CHANNEL) as channel:
            stub = PodResourcesListerStub(channel)
            response: v1.AllocatableResourcesResponse = stub.GetAllocatableResources(
                v1.AllocatableResourcesRequest(), timeout=timeout_seconds
            )
    except grpc.RpcError as error:
        reason = f"{error.code().name}: {error.details()}"
        raise UpstreamError(f"cannot read the kubelet's PodResources socket {path}: {reason}") from error
    return response


def _address(path: Path) -> str:
    return f"unix:{quote(str(path))}"


def _decode_pod(data: bytes, machine_nodes: NodeMask) -> _Decoded:
    listed = v1.ListPodResourcesResponse()
    listed.pod_resources.add().MergeFromString(data)
    given = (*container.devices for container in listed.pod_resources[0].containers)
    unknown = remove_unknown_numa_nodes(given, machine_nodes)
    return _Decoded(extract_devices(listed, v1.AllocatableResourcesResponse(), frozenset()), unknown)


def _decode_inventory(data: bytes, machine_nodes: NodeMask) -> _Decoded:
    allocatable = v1.AllocatableResourcesResponse.FromString(data)
    unknown = remove_unknown_numa_nodes(allocatable.devices, machine_nodes)
    return _Decoded(extract_devices(v1.ListPodResourcesResponse(), allocatable, frozenset()), unknown)


def remove_unknown_numa_nodes(devices: Iterable[v1.ContainerDevices], machine_nodes: NodeMask) -> int:
    """Remove duplicate and nonexistent NUMA nodes from the devices' topology; return the number of IDs removed.

    Some device plugins report -1 for "no node", or a node that does not exist.
    """
    left_out = 0
    for each in devices:
        stated = [node.ID for node in each.topology.nodes]
        kept = sorted({node for node in stated if 0 <= node < MAX_NODES and machine_nodes >> node & 1})
        if kept != stated:
            left_out += len(stated) - len(kept)
            del each.topology.nodes[:]
            each.topology.nodes.extend(v1.NUMANode(ID=node) for node in kept)
    return left_out


def extract_devices(
    list_response: v1.ListPodResourcesResponse, allocatable: v1.AllocatableResourcesResponse, pod_uids: frozenset[str]
) -> PassedDevices:
    """Extract the devices and dynamic resources from upstream responses, dropping their CPUs and memory."""
    pods: dict[tuple[str, str], Mapping[str, Passed]] = {}
    nodes: dict[tuple[str, str], Mapping[str, DeviceNodes]] = {}
    tokens: dict[tuple[str, str], frozenset[str]] = {}
    for pod in list_response.pod_resources:
        key = pod.namespace, pod.name
        containers = {
            each.name: _serialize_devices(each) for each in pod.containers if each.devices or each.dynamic_resources
        }
        if containers:
            pods[key] = containers
        if held := {each.name: own for each in pod.containers if (own := _device_numa_nodes(each.devices))}:
            nodes[key] = held
        given = (each for container in pod.containers for each in container.devices if each.resource_name == CPU_TOKENS)
        if ids := frozenset(*each.device_ids for each in given):
            tokens[key] = ids
    kept = v1.AllocatableResourcesResponse(devices=allocatable.devices)
    return PassedDevices(
        pods,
        kept.SerializeToString(deterministic=True),
        pod_uids,
        nodes,
        _device_numa_nodes(allocatable.devices),
        tokens,
    )


def _device_numa_nodes(devices: Iterable[v1.ContainerDevices]) -> DeviceNodes:
    """Return the NUMA nodes of every device except the CPU tokens, by resource.

    A device may appear in several entries, one per node.
    """
    found: dict[str, dict[str, NodeMask]] = {}
    for each in devices:
        if each.resource_name == CPU_TOKENS:
            continue
        mask = 0
        for node in each.topology.nodes:
            if 0 <= node.ID < MAX_NODES:  # some plugins report -1 for "no node"
                mask |= 1 << node.ID
        of_resource = found.setdefault(each.resource_name, {})
        for device in each.device_ids:
            of_resource[device] = of_resource.get(device, 0) | mask
    return {resource: CountedDevices(Counter(masks.values())) for resource, masks in sorted(found.items()) if masks}


def _serialize_devices(container: v1.ContainerResources) -> Passed:
    new = v1.ContainerResources(devices=container.devices, dynamic_resources=container.dynamic_resources)
    devices = [
        v1alpha1.ContainerDevices(resource_name=each.resource_name, device_ids=each.device_ids)
        for each in container.devices
    ]
    old = v1alpha1.ContainerResources(devices=devices)
    return Passed(new.SerializeToString(deterministic=True), old.SerializeToString(deterministic=True))
