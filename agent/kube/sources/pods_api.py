"""The `pods` source: the kubelet's own Pods service (KEP-4188, v1alpha1) on its local socket.

The server behind the socket decides which pods run here, so the file must belong to root or to the agent's user.

One stream gives everything. It begins with all pods and then says INITIAL_SYNC_COMPLETE: only then do they replace the known
ones. After that every change comes at once. When a stream ends, for whatever reason, a new one begins with a whole list.

In the list a pod's spec has the sizes that are asked for, in a later change the allocated ones. So a pod whose resize waits is
asked for by GetPod. Source: pkg/kubelet/apis/pods/server.go and status/status_manager.go of 1.36.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import stat
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Protocol, Self, TypeVar
from urllib.parse import quote

import grpc
import grpc.aio

from agent.errors import AgentError
from agent.formats.pod_messages import PodMessageError, decode_pod_message
from agent.formats.pods import JSONObject, describe
from agent.kube.access import AccessError
from agent.kube.objects import uid_of
from agent.kube.sources.listed_pods import MAX_PODS, ListedPods
from agent.kube.sources.source import Feed
from agent.policy.pods.requests import RESIZE_PENDING
from agent.proto import pods_v1alpha1_pb2 as v1alpha1
from agent.proto.pods_v1alpha1_pb2_grpc import PodsStub

_NAME = "pods"
MAX_POD_BYTES = 16 << 20  # an API server's own bound of an object is 3 MiB
_MAX_LIST_BYTES = 64 << 20
# grpc-go takes a client that pings more often than every five minutes for an attacker (keepalive.EnforcementPolicy.MinTime)
KEEPALIVE_SECONDS = 330
PING_TIMEOUT_SECONDS = 20
_GATE = "kubelets serve it in 1.36 with featureGates: {PodsAPI: true}, from 1.37 on by default (KEP-4188)"
_HINTS = {
    grpc.StatusCode.UNIMPLEMENTED: f"this server has no v1alpha1.Pods: {_GATE}",
    grpc.StatusCode.FAILED_PRECONDITION: "the kubelet has just started and does not know its pods yet; it is asked again",
    grpc.StatusCode.UNAVAILABLE: "the kubelet is restarting or has ended; its pods are kept, and it is asked again",
    grpc.StatusCode.RESOURCE_EXHAUSTED: "the kubelet's rate limit, 100 calls a second for all clients together, or its cut of a "
    "watcher that is 100 events behind; it is asked again",
}


class PodsError(AccessError):
    """The kubelet's Pods service cannot be asked, or its answer cannot be used."""


def _check_socket(path: Path) -> None:
    """Raises PodsError where there is no socket, or where another user than root could serve it."""
    try:
        found = path.stat()
    except FileNotFoundError as error:
        hint = f"{_GATE}; see that it runs, and that sources.pods.socket is its path"
        raise PodsError(f"{path}: no such socket", hint=hint) from error
    except OSError as error:
        raise PodsError(f"{path}: {error.strerror or error}", hint="the kubelet's directory is root's alone") from error
    if not stat.S_ISSOCK(found.st_mode):
        raise PodsError(f"{path}: is not a socket", hint="see that sources.pods.socket is the kubelet's path")
    if found.st_uid not in (0, os.geteuid()):
        hint = "who serves it says which pods run here: it must be root's, as the kubelet's own is"
        raise PodsError(f"{path}: is owned by user {found.st_uid}, not by root", hint=hint)
    if not os.access(path, os.W_OK, effective_ids=True):
        raise PodsError(f"{path}: not permitted, mode {stat.S_IMODE(found.st_mode):04o}", hint="run pinfold as root")


def _channel_options(max_bytes: int = MAX_POD_BYTES) -> list[tuple[str, int]]:
    """Options of a channel that connects anew, whatever happened to an earlier one. max_bytes: of one message."""
    return [
        ("grpc.max_receive_message_length", max_bytes),
        ("grpc.keepalive_time_ms", KEEPALIVE_SECONDS * 1000),
        ("grpc.http2.ping_timeout_ms", PING_TIMEOUT_SECONDS * 1000),  # else a minute, whatever the keepalive's time-out
        ("grpc.http2.max_pings_without_data", 0),  # no bound: a quiet stream is what they are for
        ("grpc.use_local_subchannel_pool", 1),  # else it shares the waits of an earlier one that failed
    ]


def _call_error(path: Path, error: grpc.RpcError) -> PodsError:
    """What an error of a call means."""
    code = error.code()
    return PodsError(f"{path}: {code.name}: {(error.details() or '')[:300]}", hint=_HINTS.get(code))


def probe(path: Path, timeout_seconds: float) -> int:
    """Ask once, for `pinfold doctor`: how many pods there are. Raises PodsError."""
    _check_socket(path)
    with grpc.insecure_channel(f"unix:{quote(str(path))}", options=_channel_options(_MAX_LIST_BYTES)) as channel:
        try:
            return len(PodsStub(channel).ListPods(v1alpha1.ListPodsRequest(), timeout=timeout_seconds).pods)
        except grpc.RpcError as error:
            raise _call_error(path, error) from error


_T = TypeVar("_T")
_Call = grpc.aio.UnaryStreamCall[v1alpha1.WatchPodsRequest, v1alpha1.WatchPodsEvent]


class EventLoop(Protocol):
    """An event loop in a thread of its own."""

    def run(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine on the loop and wait for its result."""

    def call(self, function: Callable[[], object]) -> None:
        """Call `function` on the loop soon, and do not wait."""


class _PodsStream:
    """One connection with one WatchPods, which an event loop keeps and a sleeping thread reads. Use as a context manager.

    gRPC's own streams for threads wake five times a second to see whether something has come.

    Methods raise grpc.RpcError where the service answers with an error, PodsError after `cancel`.
    """

    def __init__(self, loop: EventLoop, path: Path) -> None:
        self._loop = loop
        self._path = path
        self._channel: grpc.aio.Channel | None = None
        self._call: _Call | None = None

    def __enter__(self) -> Self:
        self._wait(self._open())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._channel is not None:
            self._loop.run(self._channel.close(None))

    def next(self, end: float | None = None) -> v1alpha1.WatchPodsEvent | None:
        """The next event; None where the service has ended the stream. Raises TimeoutError at `end` of the monotonic clock."""
        return self._wait(self._read(end))

    def get(self, uid: str, timeout_seconds: float) -> v1alpha1.GetPodResponse:
        """GetPod, beside the stream."""
        return self._wait(self._get(uid, timeout_seconds))

    def cancel(self) -> None:
        """Have `next` return. From any thread, and several times."""
        call = self._call
        if call is not None:
            self._loop.call(call.cancel)

    def _wait(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        try:
            return self._loop.run(coroutine)
        except concurrent.futures.CancelledError as error:
            raise PodsError(f"{self._path}: the stream of pods was cancelled") from error

    async def _open(self) -> None:
        self._channel = grpc.aio.insecure_channel(f"unix:{quote(str(self._path))}", options=_channel_options())
        self._call = PodsStub(self._channel).WatchPods(v1alpha1.WatchPodsRequest())

    async def _read(self, end: float | None) -> v1alpha1.WatchPodsEvent | None:
        assert self._call is not None
        async with asyncio.timeout_at(end):
            event = await self._call.read()
        return event if isinstance(event, v1alpha1.WatchPodsEvent) else None

    async def _get(self, uid: str, timeout_seconds: float) -> v1alpha1.GetPodResponse:
        assert self._channel is not None
        return await PodsStub(self._channel).GetPod(v1alpha1.GetPodRequest(podUID=uid), timeout=timeout_seconds)


@dataclass(frozen=True, slots=True)
class PodsAccess:
    """How to reach a kubelet's Pods service."""

    path: Path  # of the socket
    timeout_seconds: float = 10.0  # until the whole list must be there, and for the answer to a question


class PodsSource:
    """The pods of the kubelet behind one socket. loop: keeps the stream."""

    def __init__(self, access: PodsAccess, loop: EventLoop) -> None:
        self._access = access
        self._loop = loop
        self._pods = ListedPods(_NAME)
        self._stream: _PodsStream | None = None
        self.feed = Feed(_NAME, self._follow, self._wake, local=True)

    def _wake(self) -> None:
        stream = self._stream
        if stream is not None:
            stream.cancel()

    def _follow(self) -> float:
        """One stream, to its end, which is an error always: the kubelet has no reason to end it. Raises PodsError."""
        path = self._access.path
        _check_socket(path)
        with _PodsStream(self._loop, path) as stream:  # a new one: the socket may be that of a new kubelet
            self._stream = stream
            try:
                self._read_list(stream)
                with self.feed.standing():
                    while (event := stream.next()) is not None:
                        self._take(event, stream)
            except grpc.RpcError as error:
                raise _call_error(path, error) from error
        raise PodsError(f"{path}: the kubelet has ended the stream of pods", hint="it is begun again with a whole list")

    def _read_list(self, stream: _PodsStream) -> None:
        """Take over all pods that come before INITIAL_SYNC_COMPLETE. Raises PodsError where that does not come in time."""
        listed: dict[str, JSONObject] = {}
        unreadable: list[AgentError] = []
        end = time.monotonic() + self._access.timeout_seconds
        try:
            while (event := stream.next(end)) is not None and event.type != v1alpha1.INITIAL_SYNC_COMPLETE:
                self._stage(event, listed, unreadable)
        except TimeoutError as error:
            seconds = f"{self._access.timeout_seconds:g} s"
            raise PodsError(f"{self._access.path}: no whole list of pods within {seconds}") from error
        if event is None:
            raise PodsError(f"{self._access.path}: the stream ended before the list of pods was whole")
        self._pods.replace(list(listed.values()), unreadable)
        self._publish()

    def _stage(
        self, event: v1alpha1.WatchPodsEvent, listed: dict[str, JSONObject], unreadable: list[AgentError]
    ) -> None:
        try:
            obj = self._object(event)
        except PodMessageError as error:
            unreadable.append(error)
        else:
            if event.type == v1alpha1.DELETED:
                listed.pop(uid_of(obj), None)
            else:
                listed[uid_of(obj)] = obj
        if len(listed) + len(unreadable) > MAX_PODS:
            raise PodsError(f"{self._access.path}: more than {MAX_PODS} pods on one node")

    def _take(self, event: v1alpha1.WatchPodsEvent, stream: _PodsStream) -> None:
        """A change after the list. Repetitions change nothing, and what cannot be read ends no pod."""
        if event.type == v1alpha1.INITIAL_SYNC_COMPLETE:
            return
        try:
            obj = self._object(event)
        except PodMessageError as error:
            self._pods.unreadable(error)
            self._publish()
            return
        uid = uid_of(obj)
        if event.type == v1alpha1.DELETED:
            self._pods.drop(uid)
        elif (event.type == v1alpha1.ADDED or uid in self._pods) and not _resize_waits(obj):
            self._pods.put(obj)
        else:  # a change may also come before its pod is added, or after it was deleted
            self._ask(uid, stream)
        self._publish()

    def _object(self, event: v1alpha1.WatchPodsEvent) -> JSONObject:
        """The pod of an event. Raises PodMessageError; PodsError for an unknown type of event."""
        if event.type not in (v1alpha1.ADDED, v1alpha1.MODIFIED, v1alpha1.DELETED):
            raise PodsError(f"{self._access.path}: an event of the unknown type {event.type}")
        obj = decode_pod_message(event.pod)
        if not uid_of(obj):
            raise PodMessageError(f"pod {describe(obj)}: an event about a pod without uid")
        return obj

    def _ask(self, uid: str, stream: _PodsStream) -> None:
        """Take over a pod as GetPod tells it; nothing where the kubelet does not have it."""
        try:
            answer = stream.get(uid, self._access.timeout_seconds)
            self._pods.put(decode_pod_message(answer.pod))
        except PodMessageError as error:
            self._pods.unreadable(error)
        except grpc.RpcError as error:
            if error.code() is not grpc.StatusCode.NOT_FOUND:
                raise

    def _publish(self) -> None:
        self.feed.publish(self._pods.view(time.monotonic()))


def _resize_waits(obj: JSONObject) -> bool:
    """Whether the kubelet says that it has not accepted the sizes that the pod asks for."""
    status = obj.get("status")
    conditions = status.get("conditions", ()) if isinstance(status, dict) else ()
    return any(each["type"] == RESIZE_PENDING for each in conditions)
