"""Times single HTTP and gRPC calls to the benchmark's own servers. Each call has a new connection."""

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import grpc

from benchmarks.commands.sides import TIMEOUT_SECONDS
from benchmarks.commands.timing import Sample
from benchmarks.harness.figure import milliseconds
from benchmarks.harness.problems import WrongResultError


def call_http(port: int, path: str, body: object = None) -> bytes:
    """Send a GET, or a POST with this JSON body, and return the response."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECONDS)) as connection:
        if body is None:
            connection.request("GET", path)
        else:
            connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        content = response.read()
    if response.status != 200:
        raise WrongResultError(f"{path} returned status {response.status}: {content[:500]!r}")
    return content


def call_grpc(socket: Path, method: str, request: bytes = b"") -> bytes:
    """Send a serialized request, and return the serialized response."""
    with grpc.insecure_channel(f"unix:{socket}", [("grpc.max_receive_message_length", -1)]) as channel:
        try:
            response: bytes = channel.unary_unary(method, None, None)(request, timeout=TIMEOUT_SECONDS)
        except grpc.RpcError as error:
            raise WrongResultError(f"{method} failed: {error.details()}") from error
    return response


def time_http(port: int, path: str, body: object = None) -> Sample:
    return Sample(milliseconds(lambda: call_http(port, path, body)))


def time_grpc(socket: Path, method: str, request: bytes = b"") -> Sample:
    return Sample(milliseconds(lambda: call_grpc(socket, method, request)))


def is_ready(port: int) -> bool:
    try:
        call_http(port, "/readyz")
    except OSError, WrongResultError:
        return False
    return True
