"""Misbehaving PodResources clients are rejected without affecting other clients."""

import os
import random
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import grpc
import pytest

from pinfold.podresources.encoding import Answers, encode_get
from pinfold.podresources.endpoints import Endpoint
from pinfold.podresources.server import BOUNDS, PodResourcesServer
from pinfold.podresources.values import PodView
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess
from tests.harness.waiting import wait_until
from tests.support.servers.clients import SECONDS, channel, client, list_status_code, names, raw_call
from tests.support.servers.raw_http2 import PREFACE, RawClient

LIST = "/v1.PodResourcesLister/List"
ANSWERS = Answers(list=encode_get(PodView("web", "default")) * 4000)  # about 64 KiB
UNREAD_BYTES = 1 << 20


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "s" / "kubelet.sock"


@pytest.fixture
def server(loop: ServingLoop, path: Path) -> Iterator[PodResourcesServer]:
    calm = Endpoint(SocketAccess(path.with_name("calm.sock")), client_group="calm", limit=None)
    server = PodResourcesServer(loop, [Endpoint(SocketAccess(path), limit=None, unread_bytes=UNREAD_BYTES), calm])
    server.start(ANSWERS)
    yield server
    server.stop()


@pytest.fixture
def seed() -> int:
    return 20260101


def responds_normally(path: Path) -> bool:
    with client(path) as stub:
        return len(names(stub)) == 4000


@pytest.mark.parametrize("preface", [b"", PREFACE, b"GET / HTTP/1.1\r\n\r\n"], ids=["none", "http2", "http1"])
def test_garbage_input_closes_the_connection(server: PodResourcesServer, path: Path, seed: int, preface: bytes) -> None:
    source = random.Random(seed)
    for _ in range(20):
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as stranger:
            stranger.connect(os.fspath(path))
            with suppress(OSError):  # refused already
                stranger.sendall(preface + source.randbytes(source.randrange(1, 4096)))
    assert responds_normally(path)


def test_undecodable_request_returns_internal_error(server: PodResourcesServer, path: Path) -> None:
    with channel(path) as opened:
        for method in ("List", "Get", "GetAllocatableResources"):
            with pytest.raises(grpc.RpcError, match="error unmarshalling request") as refusal:
                raw_call(opened, f"/v1.PodResourcesLister/{method}")(b"\x0a\xff\xff", timeout=SECONDS)
            assert refusal.value.code() is grpc.StatusCode.INTERNAL
    assert responds_normally(path)


def test_rejects_oversized_request(server: PodResourcesServer, path: Path) -> None:
    with channel(path) as opened, pytest.raises(grpc.RpcError) as refusal:
        raw_call(opened, LIST)(b"\x0a" + bytes(1 << 20), timeout=SECONDS)
    assert refusal.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert responds_normally(path)


@pytest.mark.long(light=True)
def test_random_requests_never_hang(server: PodResourcesServer, path: Path, seed: int) -> None:
    source = random.Random(seed)
    with channel(path) as opened:
        get = raw_call(opened, "/v1.PodResourcesLister/Get")
        for _ in range(300):
            with pytest.raises(grpc.RpcError) as refusal:
                get(source.randbytes(source.randrange(0, 64)), timeout=SECONDS)
            assert refusal.value.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
    assert responds_normally(path)


def test_incomplete_calls_do_not_block_other_clients(server: PodResourcesServer, path: Path) -> None:
    with closing(RawClient(path)) as stranger:
        for _ in range(100):
            stranger.open_call(LIST)
        assert responds_normally(path)


def test_idle_connections_do_not_block_others(server: PodResourcesServer, path: Path) -> None:
    strangers = [socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) for _ in range(BOUNDS.connections - 8)]
    for stranger in strangers:
        stranger.connect(os.fspath(path))
    assert responds_normally(path)
    for stranger in strangers:
        stranger.close()


@pytest.mark.long
def test_thousands_of_concurrent_calls_all_complete(server: PodResourcesServer, path: Path) -> None:
    calm = path.with_name("calm.sock")

    def ask() -> None:
        with channel(calm) as opened:
            call = raw_call(opened, LIST)
            for _ in range(100):
                assert call(b"", timeout=SECONDS) == ANSWERS.list

    with ThreadPoolExecutor(20) as clients:
        for asked in [clients.submit(ask) for _ in range(20)]:
            asked.result()


def resident_kib() -> int:
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith("VmRSS"))
    return int(line.split()[1])


@pytest.mark.long(light=True)
def test_stalled_client_does_not_affect_other_client_groups(server: PodResourcesServer, path: Path) -> None:
    assert responds_normally(path)
    before = resident_kib()
    strangers = [RawClient(path, window=0) for _ in range(8)]
    for stranger in strangers:
        for _ in range(120):
            stranger.call(LIST)
    with client(path) as stub, client(path.with_name("calm.sock")) as calm:
        wait_until(lambda: list_status_code(stub) != "OK")  # the strangers' calls are still coming in
        assert list_status_code(stub) == "RESOURCE_EXHAUSTED"
        assert len(names(calm)) == 4000
        assert resident_kib() - before < 32 * 1024  # 960 answers are 60 MiB
        for stranger in strangers:
            stranger.close()
        wait_until(lambda: list_status_code(stub) == "OK")
    assert responds_normally(path)
