"""The control socket over a real unix socket: requests, errors, limits, authorization and the socket file's lifecycle."""

import json
import os
import resource
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from pinfold import __version__
from pinfold.daemon.control.client import (
    AgentNotRunningError,
    ControlClient,
    ControlSocketError,
    ExecFinished,
    ExecGrant,
    ExecGrantError,
    RemoteError,
)
from pinfold.daemon.control.server import MAX_CONNECTIONS, MAX_REQUEST_BYTES, ControlServer
from pinfold.errors import AgentError, BadInputError
from pinfold.support.servers.sockets import SocketInUseError
from tests.harness.waiting import wait_until


class PodUnknownError(BadInputError):
    hint = "see pinfold status"


def handler(method: str, params: Mapping[str, Any], caller) -> Mapping[str, Any]:
    match method:
        case "echo":
            return {"params": params}
        case "refuse":
            raise PodUnknownError("no pod web/app")
        case "fail":
            raise KeyError("a bug of ours")
    raise BadInputError(f"unknown method {method!r}")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "run" / "control.sock"


@pytest.fixture
def server(path: Path) -> Iterator[ControlServer]:
    with ControlServer(path, handler) as running:
        yield running


def connect(path: Path) -> socket.socket:
    client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    client.settimeout(10)
    client.connect(os.fspath(path))
    return client


def send_raw_bytes(path: Path, request: bytes) -> list[Any]:
    """Send raw bytes and return the decoded responses until the server closes the connection."""
    with connect(path) as client:
        client.sendall(request)
        client.shutdown(socket.SHUT_WR)
        with client.makefile("rb") as answers:
            return [json.loads(line) for line in answers]


def echo_with_retries(path: Path) -> Mapping[str, Any]:
    """Call the echo method, retrying while earlier connections are still closing."""
    while True:
        try:
            return ControlClient(path).call("echo", {})
        except RemoteError as error:
            if error.kind != "ControlBusyError":
                raise


@pytest.mark.usefixtures("server")
def test_method_receives_parameters_and_returns_result(path: Path) -> None:
    params = {"pod": "web/app", "ü": ["\n", 1, None]}
    assert ControlClient(path).call("echo", params) == {"params": params}


@pytest.mark.usefixtures("server")
def test_agent_error_reaches_client_unchanged(path: Path) -> None:
    with pytest.raises(RemoteError, match="no pod web/app") as caught:
        ControlClient(path).call("refuse", {})
    assert (caught.value.kind, caught.value.hint, caught.value.exit_status) == (
        "PodUnknownError",
        "see pinfold status",
        2,
    )


@pytest.mark.usefixtures("server")
def test_internal_error_is_logged_and_returned_without_details(path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(RemoteError, match="internal error"):
        ControlClient(path).call("fail", {})
    assert "a bug of ours" in caplog.text
    assert ControlClient(path).call("echo", {}) == {"params": {}}


@pytest.mark.usefixtures("server")
def test_one_connection_serves_multiple_requests(path: Path) -> None:
    line = b'{"method": "echo", "params": {"n": %d}}\n'
    assert send_raw_bytes(path, line % 1 + line % 2) == [
        {"result": {"params": {"n": n}}, "version": __version__} for n in (1, 2)
    ]
    assert send_raw_bytes(path, b'{"method": "echo"}\n') == [{"result": {"params": {}}, "version": __version__}]


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize(
    ("request_line", "message"),
    [
        (b"junk\n", "not JSON"),
        (b"\xff\xfe\n", "not JSON"),
        (b"[" * 60_000 + b"\n", "not JSON"),
        (b"[]\n", "has no method"),
        (b'{"method": 5}\n', "has no method"),
        (b'{"method": "echo", "params": []}\n', "params is not an object"),
        (b'{"method": "what"}\n', "unknown method 'what'"),
        (b'{"method": "echo"}', "is truncated or exceeds"),
        (b"x" * (MAX_REQUEST_BYTES + 2), f"exceeds {MAX_REQUEST_BYTES} bytes"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else None,
)
def test_malformed_request_is_rejected_with_reason(path: Path, request_line: bytes, message: str) -> None:
    with connect(path) as client:
        client.sendall(request_line)
        client.shutdown(socket.SHUT_WR)
        with client.makefile("rb") as answers:
            error = json.loads(answers.readline())["error"]
    assert message in error["message"]
    assert error["exit_status"] == 2
    assert ControlClient(path).call("echo", {}) == {"params": {}}


@pytest.mark.usefixtures("server")
def test_client_disconnects_do_not_affect_other_clients(path: Path) -> None:
    for _ in range(3 * MAX_CONNECTIONS):
        with connect(path) as client:
            client.sendall(b'{"method": "ec')
    assert "params" in echo_with_retries(path)


def test_resumes_accepting_once_descriptors_are_free(tmp_path: Path) -> None:
    """The server must keep accepting after accept(2) fails."""
    path = tmp_path / "own.sock"
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with (
        ControlServer(path, lambda method, params, caller: {"method": method}),
        socket.socket(socket.AF_UNIX) as waiting,
    ):
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
        try:
            waiting.connect(str(path))
            time.sleep(0.3)  # in which it cannot be accepted
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        waiting.settimeout(30)
        waiting.sendall(b'{"method": "status"}\n')
        assert json.loads(waiting.recv(999)) == {"result": {"method": "status"}, "version": __version__}


@pytest.mark.usefixtures("server")
def test_excess_connections_get_busy_error(path: Path) -> None:
    clients = [connect(path) for _ in range(MAX_CONNECTIONS)]
    try:
        for client in clients:  # answered: each holds its place
            client.sendall(b'{"method": "echo"}\n')
            assert client.recv(1)
        with pytest.raises(RemoteError, match="too many control connections") as caught:
            ControlClient(path).call("echo", {})
        assert caught.value.kind == "ControlBusyError"
    finally:
        for client in clients:
            client.close()


def test_slow_request_blocks_no_other_and_learns_that_its_client_has_gone(path: Path) -> None:
    callers = []

    def slow(method, params, caller):
        if method == "slow":
            callers.append(caller)
            wait_until(caller.is_gone)
        return {}

    with ControlServer(path, slow), socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        client.sendall(b'{"method": "slow"}\n')
        client.shutdown(socket.SHUT_WR)  # as `nc` does; it still waits for the response
        wait_until(lambda: callers)
        assert (ControlClient(path).call("fast", {}), callers[0].has_given_up) == ({}, False)
        client.close()
        wait_until(lambda: callers[0].has_given_up)


@pytest.mark.usefixtures("server")
def test_only_the_owner_can_access_the_socket(path: Path) -> None:
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to become another user")
def test_rejects_other_users_even_if_socket_is_world_writable() -> None:
    program = (
        "import os, socket, sys\n"
        "s = socket.socket(socket.AF_UNIX); os.setgid(65534); os.setuid(65534); s.connect(sys.argv[1])\n"
        "print(s.makefile().readline())"
    )
    with tempfile.TemporaryDirectory() as directory:  # pytest's own directories are closed to other users
        path = Path(directory) / "control.sock"
        with ControlServer(path, handler):
            path.parent.chmod(0o755)
            path.chmod(0o666)
            command = [sys.executable, "-c", program, str(path)]
            answer = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert "uid 65534 is not allowed to control the agent" in answer


def test_server_takes_over_socket_only_if_it_is_stale(path: Path) -> None:
    with ControlServer(path, handler):
        second = ControlServer(path, handler)
        with pytest.raises(SocketInUseError):
            second.start()
        assert ControlClient(path).call("echo", {}) == {"params": {}}
    assert not path.exists()
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(os.fspath(path))
    with ControlServer(path, handler):
        assert ControlClient(path).call("echo", {}) == {"params": {}}


def test_client_suggests_starting_agent_when_none_is_running(path: Path) -> None:
    with pytest.raises(AgentNotRunningError, match="no agent is listening") as caught:
        ControlClient(path).call("status", {})
    assert "systemctl start pinfold" in caught.value.hint


@pytest.mark.parametrize("answer", [b"", b"junk\n", b"{}\n", b'{"error": {}}\n', b"[]\n"])
def test_invalid_response_raises_socket_error(tmp_path: Path, answer: bytes) -> None:
    path = tmp_path / "s"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(os.fspath(path))
        listener.listen(1)

        def once() -> None:
            client, _ = listener.accept()
            with client:
                client.recv(100)
                client.sendall(answer)

        thread = threading.Thread(target=once)
        thread.start()
        with pytest.raises(ControlSocketError, match="truncated or invalid response"):
            ControlClient(path).call("status", {})
        thread.join()


def test_stop_lets_request_in_progress_finish(path: Path) -> None:
    entered, go_on = threading.Event(), threading.Event()

    def slow(method: str, params: Mapping[str, Any], caller) -> Mapping[str, Any]:
        entered.set()
        go_on.wait(10)
        return {"done": True}

    server = ControlServer(path, slow)
    server.start()
    answers: list[Mapping[str, Any]] = []
    thread = threading.Thread(target=lambda: answers.append(ControlClient(path).call("m", {})))
    thread.start()
    entered.wait(10)
    server.stop()
    go_on.set()
    thread.join()
    assert answers == [{"done": True}]


GRANT = ExecGrant(
    "u", "db", (Path("/sys/fs/cgroup/cpuset/pinfold/u/db"),), "1-2", "0", exclusive=True, must_report=False
)


def test_exec_messages_survive_json_round_trip() -> None:
    assert ExecGrant.decode(json.loads(json.dumps({**GRANT.encode(), "of_a_later_version": 1}))) == GRANT
    for finished in (ExecFinished("u", "db", 0), ExecFinished("u", "db", None, 9)):
        assert ExecFinished.decode(json.loads(json.dumps(finished.encode()))) == finished


@pytest.mark.parametrize(
    "damage", [{"cgroups": ["relative"]}, {"cgroups": None}, {"cgroups": [5]}], ids=["relative", "absent", "number"]
)
def test_rejects_malformed_exec_grant_message(damage: dict[str, Any]) -> None:
    with pytest.raises(ExecGrantError):
        ExecGrant.decode({**GRANT.encode(), **damage})
    with pytest.raises(ExecGrantError):
        ExecGrant.decode({})


@pytest.mark.parametrize(
    "params",
    [
        {},
        {"uid": "u", "container": "db"},
        {"uid": "u", "container": "db", "exit_code": 0, "signal": 9},
        {"uid": "u", "container": "db", "exit_code": "0", "signal": None},
        {"uid": 5, "container": "db", "exit_code": 0, "signal": None},
    ],
)
def test_rejects_malformed_exec_finished_message(params: dict[str, Any]) -> None:
    with pytest.raises(AgentError):
        ExecFinished.decode(params)


def test_idle_connection_is_closed(server: ControlServer, path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pinfold.daemon.control.server.IDLE_SECONDS", 0.05)
    with socket.socket(socket.AF_UNIX) as idle:
        idle.settimeout(20)
        idle.connect(str(path))
        assert idle.recv(1) == b""
