"""PodResources clients for tests: generated stubs over a real socket."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import quote

import grpc

from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto.podresources_v1_pb2_grpc import PodResourcesListerStub

SECONDS = 20.0  # for a call; a test machine may be busy


@contextmanager
def channel(path: Path) -> Iterator[grpc.Channel]:
    options = [("grpc.max_receive_message_length", 64 << 20), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.insecure_channel(f"unix:{quote(str(path))}", options=options) as opened:
        yield opened


@contextmanager
def client(path: Path) -> Iterator[PodResourcesListerStub]:
    with channel(path) as opened:
        yield PodResourcesListerStub(opened)


def raw_call(opened: grpc.Channel, method: str) -> Callable[..., bytes]:
    """Return a callable for a gRPC method that takes and returns raw bytes."""
    call: Callable[..., bytes] = opened.unary_unary(method, request_serializer=bytes, response_deserializer=bytes)
    return call


def names(stub: PodResourcesListerStub) -> list[str]:
    """Call List and return the pod names."""
    return [pod.name for pod in stub.List(v1.ListPodResourcesRequest(), timeout=SECONDS).pod_resources]


def list_status_code(stub: PodResourcesListerStub) -> str:
    """Call List and return its status code."""
    try:
        stub.List(v1.ListPodResourcesRequest(), timeout=SECONDS)
    except grpc.RpcError as error:
        return error.code().name
    return "OK"
