"""The programs, and a client for each. Standard library only: the virtual machines import this too."""

import socket
import struct
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import BinaryIO

POSTGRESQL_BIN = "/usr/lib/postgresql/15/bin"
REPORT_MIB = 160
# nginx and Redis bind threads by the machine's CPU numbers, and not by their own affinity.
NGINX_CONFIG = """\
daemon off; pid /data/nginx.pid; worker_processes auto; worker_cpu_affinity auto; events {}
http {
  access_log off; client_body_temp_path /data; proxy_temp_path /data; fastcgi_temp_path /data; uwsgi_temp_path /data;
  scgi_temp_path /data; server { listen 127.0.0.1:8080; return 200; }
}"""


class WrongResponseError(Exception):
    """A program has responded with an error, or has closed the connection."""


@dataclass(frozen=True)
class Program:
    """A server on loopback.

    command: runs it in the foreground, as an ordinary user. It may keep files in /data.
    ask: sends one request on a new connection. Raises OSError and WrongResponseError.
    """

    name: str
    command: str
    port: int
    ask: Callable[[socket.socket], None]


def expect_line(request: bytes, expected: bytes | tuple[bytes, ...]) -> Callable[[socket.socket], None]:
    """Return a client that needs this at the start of the response."""

    def ask(connection: socket.socket) -> None:
        connection.sendall(request)
        with connection.makefile("rb") as response:
            line = response.readline()
        if not line.startswith(expected):
            raise WrongResponseError(line)

    return ask


def run_query(connection: socket.socket, query: str) -> None:
    """Log in to PostgreSQL without a password, and run one statement."""
    login = b"\0\3\0\0user\0postgres\0\0"
    statement = query.encode() + b"\0"
    with connection.makefile("rb") as response:
        connection.sendall(struct.pack("!I", len(login) + 4) + login)
        _read_until_ready(response)
        connection.sendall(b"Q" + struct.pack("!I", len(statement) + 4) + statement)
        _read_until_ready(response)
        connection.sendall(b"X\0\0\0\4")


def _read_until_ready(response: BinaryIO) -> None:
    while len(header := response.read(5)) == 5:
        kind, length = struct.unpack("!cI", header)
        body = response.read(length - 4)
        if kind == b"E":
            raise WrongResponseError(body)
        if kind == b"Z":
            return
    raise WrongResponseError("PostgreSQL has closed the connection")


def write_row(connection: socket.socket) -> None:
    run_query(connection, "INSERT INTO pgbench_history (tid, mtime) VALUES (1, now())")


def run_report(connection: socket.socket) -> None:
    """Make PostgreSQL need REPORT_MIB more for a second."""
    value = "repeat(repeat('x', 1 << 20), mib)"
    run_query(connection, f"SELECT octet_length({value}), pg_sleep(1) FROM unnest(ARRAY[{REPORT_MIB}]) mib")


POSTGRESQL = Program(
    "PostgreSQL",
    "{ [ -d /data/db ] || cp -r /usr/share/pgdata /data/db; } && rm -f /data/db/postmaster.pid && "
    f"exec {POSTGRESQL_BIN}/postgres -D /data/db -h 127.0.0.1 -k '' -B 16MB",
    5432,
    write_row,
)
NGINX = Program(
    "nginx",
    f"echo '{NGINX_CONFIG}' > /data/nginx.conf && exec /usr/sbin/nginx -e stderr -c /data/nginx.conf",
    8080,
    expect_line(b"GET / HTTP/1.0\r\n\r\n", b"HTTP/1.1 200"),
)
REDIS = Program(
    "Redis",
    "exec /usr/bin/redis-server --bind 127.0.0.1 --dir /data --appendonly yes --bio_cpulist 0",
    6379,
    expect_line(b"INCR requests\r\n", b":"),
)
# These two respond with the CPUs of the threads that have done the work.
_CPU_LIST = tuple(b"%d" % digit for digit in range(10))
OPENMP = Program("OpenMP", "exec /usr/local/bin/openmp_server 8081", 8081, expect_line(b"0\n", _CPU_LIST))
IO_URING = Program("io_uring", "exec /usr/local/bin/ring_server 8082", 8082, expect_line(b"0\n", _CPU_LIST))


def ask_for_cpus(programs: Sequence[Program], millis: int) -> dict[str, list[str]]:
    """Let OPENMP and IO_URING work for this long, and return the CPUs of each thread at the end, by program."""
    with ExitStack() as stack:
        responses = {}
        for program in programs:
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", program.port)))
            connection.sendall(b"%d\n" % millis)
            responses[program.name] = stack.enter_context(connection.makefile())
        return {name: response.readline().split() for name, response in responses.items()}


def describe_pgbench(rate: int) -> str:
    """Return a command that ends at the first failed transaction. rate: the transactions per second."""
    wait = f"until {POSTGRESQL_BIN}/pg_isready -h 127.0.0.1 -U postgres; do sleep 2; done"
    return f"{wait}; exec {POSTGRESQL_BIN}/pgbench -h 127.0.0.1 -U postgres -n -c 2 -R {rate} -T 86400 postgres"
