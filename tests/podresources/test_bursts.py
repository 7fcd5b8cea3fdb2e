"""Bursts of concurrent calls: the resources that clients can use are limited, and every call gets a response."""

import os
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import BinaryIO

import grpc
import pytest

from pinfold.podresources.encoding import Answers, encode_get
from pinfold.podresources.endpoints import Endpoint
from pinfold.podresources.server import BOUNDS, RATE_LIMITED, PodResourcesServer
from pinfold.podresources.values import PodView
from pinfold.status import node_service
from pinfold.status.node_service import NodeService
from pinfold.status.node_view import NodeSnapshots
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess
from tests.harness.waiting import wait_for_value
from tests.status.views import empty_view, shared, with_pods
from tests.support.servers.clients import SECONDS, channel, client, names, raw_call
from tests.support.servers.raw_http2 import DATA, END_STREAM, PREFACE, SETTINGS, RawClient, frame

pytestmark = pytest.mark.long

LIST = "/v1.PodResourcesLister/List"
ANSWERS = Answers(list=encode_get(PodView("web", "default")))
MAX_CONCURRENT_STREAMS = 3  # in SETTINGS
RST_STREAM = 3
ACK = 1
REFUSED_STREAM = 7


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s" / "kubelet.sock"


@contextmanager
def serving(loop: ServingLoop, *endpoints: Endpoint) -> Iterator[PodResourcesServer]:
    server = PodResourcesServer(loop, endpoints)
    server.start(ANSWERS)
    try:
        yield server
    finally:
        server.stop()


def concurrent_call_outcomes(opened: grpc.Channel, calls: int) -> Counter[str]:
    """Start many calls at once and return each outcome: "OK" or the error message."""
    list_pods = opened.unary_unary(LIST, request_serializer=bytes, response_deserializer=bytes)
    started = [list_pods.future(b"", timeout=SECONDS) for _ in range(calls)]
    errors = [call.exception() for call in started]
    return Counter(
        "OK" if error is None else f"{error.code().name}: {error.details()}"  # type: ignore[attr-defined] # gRPC's errors are calls
        for error in errors
    )


def test_burst_of_1000_calls_is_rate_limited_like_kubelet(loop: ServingLoop, path: Path) -> None:
    with serving(loop, Endpoint(SocketAccess(path))), channel(path) as opened:
        for _ in range(3):
            seen = concurrent_call_outcomes(opened, 1000)
            assert seen.keys() <= {"OK", f"RESOURCE_EXHAUSTED: {RATE_LIMITED}"}
            assert seen.total() == 1000


def test_burst_of_1000_calls_succeeds_without_rate_limit(loop: ServingLoop, path: Path) -> None:
    with serving(loop, Endpoint(SocketAccess(path), limit=None)), channel(path) as opened:
        for _ in range(3):
            assert concurrent_call_outcomes(opened, 1000) == {"OK": 1000}


def until(opened: grpc.Channel, method: str, wanted: str) -> None:
    """Repeat a call until it has this outcome, because the server may still be processing other clients."""
    call = raw_call(opened, method)
    wait_for_value(lambda: outcome(call), wanted)


def outcome(call: Callable[..., bytes]) -> str:
    """Return "OK" or the error message of a call."""
    try:
        call(b"", timeout=SECONDS)
    except grpc.RpcError as error:
        return f"{error.code().name}: {error.details()}"
    return "OK"


def read_frames(stream: BinaryIO, until: Callable[[int, int], bool]) -> list[tuple[int, int, bytes]]:
    """Return the server's frames as (kind, flags, payload), up to the first one that satisfies `until`."""
    seen: list[tuple[int, int, bytes]] = []
    while not seen or not until(*seen[-1][:2]):
        head = stream.read(9)
        assert len(head) == 9, "the server closed the connection"
        seen.append((head[3], head[4], stream.read(int.from_bytes(head[:3], "big"))))
    return seen


def settings(stream: BinaryIO) -> dict[int, int]:
    """Return the server's HTTP/2 settings."""
    *_, (_, _, payload) = read_frames(stream, lambda kind, flags: kind == SETTINGS and flags != ACK)
    return dict(struct.iter_unpack(">HI", payload))


def test_server_advertises_stream_limit_per_connection(loop: ServingLoop, path: Path) -> None:
    with serving(loop, Endpoint(SocketAccess(path))), closing(RawClient(path)) as stranger:
        assert settings(stranger.socket.makefile("rb"))[MAX_CONCURRENT_STREAMS] == BOUNDS.streams


def test_rejects_calls_beyond_stream_limit(loop: ServingLoop, path: Path) -> None:
    """The client ignores the stream limit that it has acknowledged."""
    with serving(loop, Endpoint(SocketAccess(path))), closing(RawClient(path)) as stranger:
        stream = stranger.socket.makefile("rb")
        settings(stream)
        stranger.send(frame(SETTINGS, ACK, 0, b""))
        for _ in range(10 * BOUNDS.streams):
            stranger.open_call(LIST)
        for _ in range(9 * BOUNDS.streams):
            *_, (_, _, error) = read_frames(stream, lambda kind, _: kind == RST_STREAM)
            assert error == struct.pack(">I", REFUSED_STREAM)


def test_concurrent_call_limit_is_shared_by_all_connections(loop: ServingLoop, path: Path) -> None:
    """Calls that never send a request stay open up to the limit; further calls are rejected immediately."""
    needed = BOUNDS.calls // BOUNDS.streams + 2
    with serving(loop, Endpoint(SocketAccess(path))), ExitStack() as stack:
        strangers = [stack.enter_context(closing(RawClient(path))) for _ in range(needed)]
        for stranger in strangers:
            for _ in range(BOUNDS.streams):
                stranger.open_call(LIST)
        with channel(path) as opened:
            until(opened, LIST, "RESOURCE_EXHAUSTED: Concurrent RPC limit exceeded!")
            stack.close()
            until(opened, LIST, "OK")


def is_accepted(stranger: socket.socket) -> bool:
    """Return whether the server sent its settings instead of closing the connection."""
    stranger.settimeout(SECONDS)
    try:
        return stranger.recv(1) != b""
    except ConnectionResetError:
        return False


def test_excess_connections_are_closed_without_affecting_other_sockets(loop: ServingLoop, path: Path) -> None:
    calm = path.with_name("calm.sock")
    with serving(loop, Endpoint(SocketAccess(path)), Endpoint(SocketAccess(calm), "calm")), ExitStack() as stack:
        accepted = 0
        for _ in range(3 * BOUNDS.connections):
            stranger = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            stranger.connect(os.fspath(path))
            if is_accepted(stranger):
                accepted += 1
                stranger.sendall(PREFACE + frame(SETTINGS, 0, 0, b""))  # or the handshake timeout would free its place
            else:
                stranger.close()  # clients and server share this process's descriptors
        assert accepted == BOUNDS.connections
        with client(calm) as stub:
            assert names(stub) == ["web"]


@pytest.fixture
def node(loop: ServingLoop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Return the socket of a node service that allows 100 kB of unread responses."""
    view = with_pods(empty_view(), *(shared(f"pod-{number}") for number in range(20)))
    monkeypatch.setattr(node_service, "UNREAD_BYTES", 100_000)
    snapshots = NodeSnapshots()
    snapshots.publish(view)
    where = tmp_path / "n" / "node.sock"
    service = NodeService(loop, SocketAccess(where), snapshots, "n1")
    service.start()
    yield where
    service.stop()


STATUS = "/pinfold.node.v1.Node/Status"


def test_node_service_rejects_calls_when_too_many_responses_are_unread(node: Path) -> None:
    with channel(node) as opened, ExitStack() as stack:
        status = raw_call(opened, STATUS)
        size = len(status(b"", timeout=SECONDS))
        assert size > 1000
        for _ in range(100_000 // size // BOUNDS.streams + 1):
            stranger = stack.enter_context(closing(RawClient(node, window=0)))
            for _ in range(BOUNDS.streams):
                stranger.send(frame(DATA, END_STREAM, stranger.open_call(STATUS), bytes(5)))
        until(opened, STATUS, "RESOURCE_EXHAUSTED: too many unread responses")
        stack.close()
        until(opened, STATUS, "OK")
