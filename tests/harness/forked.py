"""Starts `pinfold` without repeating its imports, which are four fifths of the cost of a start.

The process is forked from `tests.harness.fork_server` in tests of the default suite, and in light ones. Other tests and the
benchmarks start a new interpreter, and so does every command for which a fork would not be equivalent.
"""

import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any

PINFOLD = (sys.executable, "-m", "pinfold")
_CHECKOUT = Path(__file__).resolve().parents[2]
# Prefixes of the variables that the interpreter or a library reads before a fork.
_READ_AT_STARTUP = ("PYTHON", "COVERAGE_", "GRPC_", "PROTOCOL_BUFFERS_", "LD_", "MALLOC_", "LC_", "LANG", "TZ")


class ForkedProcess:
    """A forked `pinfold` process, with the methods of `subprocess.Popen` that control a process."""

    def __init__(self, command: Sequence[str], reply: IO[bytes]) -> None:
        self.args = command
        self.returncode: int | None = None
        self._reply = reply
        self._lock = threading.Lock()
        self.pid = self._read_number()

    def poll(self) -> int | None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if not self._lock.acquire(timeout=-1 if timeout is None else timeout):
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        try:
            if self.returncode is None:
                poller = select.poll()
                poller.register(self._reply, select.POLLIN)
                if not poller.poll(None if timeout is None else timeout * 1000):
                    raise subprocess.TimeoutExpired(self.args, timeout or 0)
                self.returncode = self._read_number()
                self._reply.close()
            return self.returncode
        finally:
            self._lock.release()

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _read_number(self) -> int:
        line = self._reply.readline()
        assert line, "the fork server has exited; to see why, run: python -m tests.harness.fork_server"
        return int(line)


type Process = subprocess.Popen[bytes] | ForkedProcess


class ForkServer:
    """The connection to a fork server, which starts at the first request. Restarts alternate between two servers.

    enabled: whether the current test may use it. `tests/conftest.py` sets this.
    lender: the socket of another process's `lend`, whose servers to use instead of starting two more.
    """

    def __init__(self) -> None:
        self.enabled = False
        self.lender: str | None = None
        self._environment = dict(os.environ)
        self._connections: dict[int, socket.socket] = {}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._lock = threading.Lock()

    def can_fork(self, command: Sequence[str], environment: Mapping[str, str]) -> bool:
        return (
            self.enabled
            and tuple(command[: len(PINFOLD)]) == PINFOLD
            and Path.cwd() == _CHECKOUT  # the first entry of `sys.path`
            and _startup_variables(environment) == _startup_variables(self._environment)
        )

    def fork(
        self, command: Sequence[str], environment: Mapping[str, str], stdout: int, stderr: int, restarts: int = 0
    ) -> ForkedProcess:
        request = {"arguments": command[len(PINFOLD) :], "environment": dict(environment)}
        connection = self._connect(restarts % 2)
        reader, writer = os.pipe()
        try:
            socket.send_fds(connection, [json.dumps(request).encode()], [writer, stdout, stderr])
        finally:
            os.close(writer)
        return ForkedProcess(command, os.fdopen(reader, "rb", buffering=0))

    @contextlib.contextmanager
    def lend(self, path: Path) -> Iterator[None]:
        """Listen on a socket, and pass the connection to a server to each process that sends that server's number."""
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            path.chmod(0o600)
            listener.listen()
            thread = threading.Thread(target=self._pass_connections, args=(listener,), daemon=True)
            thread.start()
            try:
                yield
            finally:
                listener.shutdown(socket.SHUT_RDWR)
                thread.join()

    def close(self) -> None:
        """Close the connections, and wait for the servers. They exit when the last borrower has closed its copy too."""
        while self._connections:
            self._connections.popitem()[1].close()
        while self._processes:
            with self._processes.pop():  # closes its pipes and waits
                pass

    def _pass_connections(self, listener: socket.socket) -> None:
        while True:
            try:
                borrower, _ = listener.accept()
            except OSError:  # `lend` has ended
                return
            with borrower, contextlib.suppress(ConnectionError):
                if number := borrower.recv(1):
                    socket.send_fds(borrower, [number], [self._connect(int(number)).fileno()])

    def _connect(self, server: int) -> socket.socket:
        with self._lock:
            if server not in self._connections:
                self._connections[server] = _borrow(self.lender, server) if self.lender else self._start()
            return self._connections[server]

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            # Pipes, because `sys.stdout` and `sys.stderr` remember whether their first file was seekable.
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.harness.fork_server"],
                stdin=theirs,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=_CHECKOUT,
                env=self._environment,
            )
        self._processes.append(process)
        return ours


def _borrow(path: str, server: int) -> socket.socket:
    with socket.socket(socket.AF_UNIX) as lender:
        lender.connect(path)
        lender.sendall(b"%d" % server)
        _, (descriptor,), _, _ = socket.recv_fds(lender, 1, 1)
    os.set_inheritable(descriptor, False)
    return socket.socket(fileno=descriptor)


def _startup_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_STARTUP)}


SERVER = ForkServer()


def start_process(
    command: Sequence[str],
    stdout: IO[Any],
    stderr: IO[Any],
    environment: Mapping[str, str] = os.environ,
    restarts: int = 0,
) -> Process:
    """Start a command without input. It is forked if it begins with `PINFOLD` and the current test allows that.

    restarts: how often the command has run before. As in real life, a restart gets another hash seed.
    """
    if SERVER.can_fork(command, environment):
        return SERVER.fork(command, environment, stdout.fileno(), stderr.fileno(), restarts)
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, env=environment)


def run_pinfold(*arguments: object, environment: Mapping[str, str] = os.environ) -> subprocess.CompletedProcess[str]:
    """Run `pinfold` in another process, and return its exit status and output."""
    command = [*PINFOLD, *map(str, arguments)]
    with tempfile.TemporaryFile("w+") as stdout, tempfile.TemporaryFile("w+") as stderr:
        process = start_process(command, stdout, stderr, environment)
        try:
            status = process.wait()
        finally:
            process.kill()  # if the test has timed out
        stdout.seek(0)
        stderr.seek(0)
        return subprocess.CompletedProcess(command, status, stdout.read(), stderr.read())
