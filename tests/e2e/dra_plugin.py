"""The kubelet plugin of a DRA driver that has nothing to prepare. It runs on a node of the test cluster:

    python -m tests.e2e.dra_plugin gpu.example.com

`claims.py` publishes the driver's devices. The plugin creates the file `registered` in its directory when a kubelet accepts it.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from tests.e2e.device_plugin import field

KUBELET_ROOT = Path("/var/lib/kubelet")
_CLAIMS, _UID = 1, 2  # field numbers in the requests of v1.DRAPlugin


def read_fields(message: bytes, number: int) -> list[bytes]:
    return [found.data for found in UnknownFieldSet(Empty.FromString(message)) if found.field_number == number]


def confirm_claims(request: bytes, _context) -> bytes:
    """Answer NodePrepareResources or NodeUnprepareResources: a map from each claim's UID to an empty result."""
    uids = [read_fields(claim, _UID)[0] for claim in read_fields(request, _CLAIMS)]
    return b"".join(field(1, field(1, uid) + field(2, b"")) for uid in uids)


def serve(driver: str) -> None:
    socket, marker = KUBELET_ROOT / f"plugins_registry/{driver}.sock", KUBELET_ROOT / f"plugins/{driver}/registered"
    marker.parent.mkdir(parents=True, exist_ok=True)
    socket.parent.mkdir(exist_ok=True)

    def describe(*_) -> bytes:
        return b"".join(map(field, (1, 2, 3, 4), ("DRAPlugin", driver, str(socket), "v1.DRAPlugin"), strict=False))

    def note_registration(*_) -> bytes:
        marker.touch()
        return b""

    def service(name, **methods):
        handlers = {method: grpc.unary_unary_rpc_method_handler(call) for method, call in methods.items()}
        return grpc.method_handlers_generic_handler(name, handlers)

    services = [
        service("pluginregistration.Registration", GetInfo=describe, NotifyRegistrationStatus=note_registration),
        service(
            "k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin",
            NodePrepareResources=confirm_claims,
            NodeUnprepareResources=confirm_claims,
        ),
    ]
    server = grpc.server(ThreadPoolExecutor(2), services)
    server.add_insecure_port(f"unix:{socket}")
    server.start()
    server.wait_for_termination()


if __name__ == "__main__":
    serve(sys.argv[1])
