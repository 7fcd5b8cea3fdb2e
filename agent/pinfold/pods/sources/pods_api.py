"""The `pods` source: the kubelet's Pods API (KEP-4188, v1alpha1) on its local socket.

The server on that socket determines which pods run on the node, so the socket must be owned by root or the agent's user.

Pods are read from one WatchPods stream. The stream starts with a list of all pods, which replaces the cached pods when
INITIAL_SYNC_COMPLETE arrives. After that, each change is sent immediately. If the stream closes for any reason, a new
stream starts with a full list.

A pod's spec contains the desired resources in the initial list, but the allocated resources in later events. To get the
desired resources of a pod with a pending resize, the agent calls GetPod.

Source: pkg/kubelet/apis/pods/server.go and status/status_manager.go of 1.36.
"""

import asyncio
import concurrent.futures
import os
import stat
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self
from urllib.parse import quote

import grpc
import grpc.aio

from pinfold.errors import AgentError
from pinfold.model.queue import QUEUE_LABEL
from pinfold.pods.formats.pods import JSONObject, describe
from pinfold.pods.formats.protobuf_pods import PodMessageError, decode_pod_message
from pinfold.pods.sources.listed_pods import MAX_LISTED_PODS, DeletedPod, PodCache
from pinfold.pods.sources.source import PodSourceRunner
from pinfold.policies.pods.requests import RESIZE_PENDING
from pinfold.proto import pods_v1alpha1_pb2 as v1alpha1
from pinfold.proto.pods_v1alpha1_pb2_grpc import PodsStub
from pinfold.support.kube.access import AccessError
from pinfold.support.kube.objects import uid_of

_NAME = "pods"
MAX_POD_BYTES = 16 << 20  # the API server limits an object to 3 MiB
_MAX_LIST_BYTES = 64 << 20
# grpc-go disconnects a client that pings more often than every five minutes (keepalive.EnforcementPolicy.MinTime)
KEEPALIVE_SECONDS = 330
PING_TIMEOUT_SECONDS = 20
_FEATURE_GATE_HINT = (
    "the Pods API (KEP-4188) requires featureGates: {PodsAPI: true} in kubelet 1.36, and is on by default from 1.37"
)
_HINTS = frozendict(
    {
        grpc.StatusCode.UNIMPLEMENTED: f"this server does not implement v1alpha1.Pods: {_FEATURE_GATE_HINT}",
        grpc.StatusCode.FAILED_PRECONDITION: "the kubelet is starting and has not synced its pods yet; the agent retries",
        grpc.StatusCode.UNAVAILABLE: "the kubelet is restarting or stopped; pods keep their allocations, and the agent retries",
        grpc.StatusCode.RESOURCE_EXHAUSTED: "the kubelet's rate limit (100 calls per second for all clients) was exceeded, or "
        "the watch fell 100 events behind; the agent retries",
    }
)


class PodsError(AccessError):
    """A request to the kubelet's Pods API failed, or its response is invalid."""


def _check_socket(path: Path) -> None:
    """Raise PodsError if the socket is missing, inaccessible, or owned by neither root nor the agent's user."""
    try:
        found = path.stat()
    except FileNotFoundError as error:
        hint = f"{_FEATURE_GATE_HINT}; check that the kubelet is running and that sources.pods.socket is correct"
        raise PodsError(f"{path}: no such socket", hint=hint) from error
    except OSError as error:
        raise PodsError(
            f"{path}: {error.strerror or error}", hint="only root can access the kubelet's directory"
        ) from error
    if not stat.S_ISSOCK(found.st_mode):
        raise PodsError(
            f"{path}: is not a socket", hint="check that sources.pods.socket is the kubelet's Pods API socket"
        )
    if found.st_uid not in (0, os.geteuid()):
        hint = "the socket must be owned by root, because its server determines which pods run on this node"
        raise PodsError(f"{path}: is owned by user {found.st_uid}, not by root", hint=hint)
    if not os.access(path, os.W_OK, effective_ids=True):
        raise PodsError(
            f"{path}: permission denied, mode {stat.S_IMODE(found.st_mode):04o}", hint="run pinfold as root"
        )


def _channel_options(max_bytes: int = MAX_POD_BYTES) -> list[tuple[str, int]]:
    """Return the options for a gRPC channel that does not inherit the reconnect backoff of earlier channels.

    max_bytes: the maximum size of a received message.
    """
    return [
        ("grpc.max_receive_message_length", max_bytes),
        ("grpc.keepalive_time_ms", KEEPALIVE_SECONDS * 1000),
        # the default is a minute, regardless of the keepalive timeout
        ("grpc.http2.ping_timeout_ms", PING_TIMEOUT_SECONDS * 1000),
        ("grpc.http2.max_pings_without_data", 0),  # no limit: pings are needed most when the stream is idle
        ("grpc.use_local_subchannel_pool", 1),  # otherwise it inherits the backoff of a failed channel
    ]


def _convert_rpc_error(path: Path, error: grpc.RpcError) -> PodsError:
    """Convert a gRPC error to a PodsError with a hint."""
    code = error.code()
    return PodsError(f"{path}: {code.name}: {(error.details() or '')[:300]}", hint=_HINTS.get(code))


def probe_pods_api(path: Path, timeout_seconds: float) -> int:
    """Call ListPods once, for `pinfold doctor`, and return the number of pods. Raises PodsError."""
    _check_socket(path)
    with grpc.insecure_channel(f"unix:{quote(str(path))}", options=_channel_options(_MAX_LIST_BYTES)) as channel:
        try:
            return len(PodsStub(channel).ListPods(v1alpha1.ListPodsRequest(), timeout=timeout_seconds).pods)
        except grpc.RpcError as error:
            raise _convert_rpc_error(path, error) from error


type _Call = grpc.aio.UnaryStreamCall[v1alpha1.WatchPodsRequest, v1alpha1.WatchPodsEvent]


class EventLoop(Protocol):
    """An event loop that runs in its own thread."""

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and wait for its result."""

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule `function` on the loop without waiting for it."""


class _PodsStream:
    """A WatchPods stream that runs on an event loop and is read by a blocking thread. Use as a context manager.

    gRPC's synchronous streams are avoided because they poll five times a second.

    Methods raise grpc.RpcError if the server returns an error, and PodsError after `cancel`.
    """

    def __init__(self, loop: EventLoop, path: Path) -> None:
        self._loop = loop
        self._path = path
        self._channel: grpc.aio.Channel | None = None
        self._call: _Call | None = None

    def __enter__(self) -> Self:
        self._run_on_loop(self._open())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._channel is not None:
            self._loop.run(self._channel.close(None))

    def next_event(self, deadline: float | None = None) -> v1alpha1.WatchPodsEvent | None:
        """Return the next event; None if the server has closed the stream.

        Raises TimeoutError if no event arrives before `deadline` (monotonic time).
        """
        return self._run_on_loop(self._read(deadline))

    def fetch_pod(self, uid: str, timeout_seconds: float) -> v1alpha1.GetPodResponse:
        """Call GetPod on the stream's channel."""
        return self._run_on_loop(self._get_pod(uid, timeout_seconds))

    def cancel(self) -> None:
        """Cancel the stream, which unblocks `next_event`. Thread-safe and idempotent."""
        call = self._call
        if call is not None:
            self._loop.call_soon(call.cancel)

    def _run_on_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return self._loop.run(coroutine)
        except concurrent.futures.CancelledError as error:
            raise PodsError(f"{self._path}: the pod watch was cancelled") from error

    async def _open(self) -> None:
        self._channel = grpc.aio.insecure_channel(f"unix:{quote(str(self._path))}", options=_channel_options())
        self._call = PodsStub(self._channel).WatchPods(v1alpha1.WatchPodsRequest())

    async def _read(self, deadline: float | None) -> v1alpha1.WatchPodsEvent | None:
        assert self._call is not None
        async with asyncio.timeout_at(deadline):
            event = await self._call.read()
        return event if isinstance(event, v1alpha1.WatchPodsEvent) else None

    async def _get_pod(self, uid: str, timeout_seconds: float) -> v1alpha1.GetPodResponse:
        assert self._channel is not None
        return await PodsStub(self._channel).GetPod(v1alpha1.GetPodRequest(podUID=uid), timeout=timeout_seconds)


@dataclass(frozen=True, slots=True)
class PodsAPISettings:
    """The connection settings for the kubelet's Pods API."""

    path: Path  # the socket path
    timeout_seconds: float = 10.0  # timeout of the initial pod list and of each GetPod call


class PodsAPISource:
    """A pod source that watches the kubelet's Pods API.

    loop: the event loop that runs the stream.
    """

    def __init__(self, settings: PodsAPISettings, loop: EventLoop, queue_label: str = QUEUE_LABEL) -> None:
        self._access = settings
        self._loop = loop
        self._pods = PodCache(_NAME, queue_label=queue_label)
        self._stream: _PodsStream | None = None
        self.feed = PodSourceRunner(_NAME, self._watch_pods, self._cancel_stream, is_local_kubelet=True)

    def _cancel_stream(self) -> None:
        stream = self._stream
        if stream is not None:
            stream.cancel()

    def _watch_pods(self) -> float:
        """Open a WatchPods stream and process its events. Raises PodsError when the stream closes."""
        path = self._access.path
        _check_socket(path)
        with _PodsStream(self._loop, path) as stream:  # a new channel, because the kubelet may have restarted
            self._stream = stream
            try:
                self._read_initial_list(stream)
                with self.feed.track_open_watch():
                    while (event := stream.next_event()) is not None:
                        self._apply_event(event, stream)
            except grpc.RpcError as error:
                raise _convert_rpc_error(path, error) from error
        raise PodsError(f"{path}: the kubelet closed the pod watch", hint="the agent reconnects and relists the pods")

    def _read_initial_list(self, stream: _PodsStream) -> None:
        """Read the initial pod list, up to INITIAL_SYNC_COMPLETE, and publish it. Raises PodsError on timeout."""
        unreadable: list[AgentError] = []
        self._pods.replace(self._iter_initial_list(stream, unreadable), unreadable)
        self._publish()

    def _iter_initial_list(self, stream: _PodsStream, decode_errors: list[AgentError]) -> Iterator[object]:
        """Yield the pods of the initial list as they arrive, and append the errors of the others to `decode_errors`."""
        end = time.monotonic() + self._access.timeout_seconds
        try:
            while (event := stream.next_event(end)) is not None and event.type != v1alpha1.INITIAL_SYNC_COMPLETE:
                try:
                    obj = self._decode_pod(event)
                except PodMessageError as error:
                    decode_errors.append(PodMessageError(str(error)))  # the traceback holds the message
                    if len(decode_errors) > MAX_LISTED_PODS:
                        raise PodsError(f"{self._access.path}: more than {MAX_LISTED_PODS} pods on one node") from error
                else:
                    began = time.monotonic()
                    yield DeletedPod(uid_of(obj)) if event.type == v1alpha1.DELETED else obj
                    end += time.monotonic() - began  # the agent's own work is not the kubelet's delay
        except TimeoutError as error:
            seconds = f"{self._access.timeout_seconds:g} s"
            raise PodsError(
                f"{self._access.path}: timed out after {seconds} waiting for the initial pod list"
            ) from error
        if event is None:
            raise PodsError(f"{self._access.path}: the stream closed before the initial pod list was complete")

    def _apply_event(self, event: v1alpha1.WatchPodsEvent, stream: _PodsStream) -> None:
        """Update the pod cache from a watch event that follows the initial list.

        A duplicate event has no effect. An event that cannot be decoded is reported and leaves the pods unchanged.
        """
        if event.type == v1alpha1.INITIAL_SYNC_COMPLETE:
            return
        try:
            obj = self._decode_pod(event)
        except PodMessageError as error:
            self._pods.record_decode_error(error)
            self._publish()
            return
        uid = uid_of(obj)
        if event.type == v1alpha1.DELETED:
            self._pods.mark_deleted(uid)
        elif (event.type == v1alpha1.ADDED or uid in self._pods) and not _is_resize_pending(obj):
            self._pods.put(obj)
        else:  # MODIFIED may also arrive before ADDED or after DELETED
            self._fetch_pod(uid, stream)
        self._publish()

    def _decode_pod(self, event: v1alpha1.WatchPodsEvent) -> JSONObject:
        """Decode the pod in an event. Raises PodMessageError, or PodsError for an unknown event type."""
        if event.type not in (v1alpha1.ADDED, v1alpha1.MODIFIED, v1alpha1.DELETED):
            raise PodsError(f"{self._access.path}: watch event has unknown type {event.type}")
        obj = decode_pod_message(event.pod)
        if not uid_of(obj):
            raise PodMessageError(f"pod {describe(obj)}: the pod in a watch event has no uid")
        return obj

    def _fetch_pod(self, uid: str, stream: _PodsStream) -> None:
        """Fetch a pod with GetPod and store it. Do nothing if the kubelet does not know the pod."""
        try:
            response = stream.fetch_pod(uid, self._access.timeout_seconds)
            self._pods.put(decode_pod_message(response.pod))
        except PodMessageError as error:
            self._pods.record_decode_error(error)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise

    def _publish(self) -> None:
        self.feed.publish(self._pods.build_source_view(time.monotonic()))


def _is_resize_pending(obj: JSONObject) -> bool:
    """Return whether the pod's status has a pending resize that the kubelet has not accepted."""
    status = obj.get("status")
    conditions = status.get("conditions", ()) if isinstance(status, dict) else ()
    return any(each["type"] == RESIZE_PENDING for each in conditions)
