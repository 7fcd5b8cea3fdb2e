"""Latency of a PodResources call with 1, 8 and 64 clients, with pre-encoded responses and with per-call encoding.

Each pod has two containers with two CPUs and a memory block each, on a machine with 256 CPUs. Each server is a separate
process. The clients are connections of one thread, each with one call always in flight (`benchmarks.harness.http2_load`).

The three servers are measured in rotation:
* `prepared` is the agent's server, without its rate limit.
* `threads` sends the same bytes from gRPC's thread pool server, in which stalled clients can occupy every thread.
* `rebuilt` encodes the response for each call.

The first rows show gRPC's own share of a call to an idle server. They compare the agent's server with `empty`, which has the same
library and event loop, and returns nothing.
"""

import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import grpc
import grpc.aio

from benchmarks.harness.figure import Figure, Scale
from benchmarks.harness.http2_load import LoadClient, measure, time_paced_call
from benchmarks.harness.row import Reference, Row
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import MemoryBlock
from pinfold.podresources.encoding import AnswersEncoder, encode_allocatable, encode_get
from pinfold.podresources.endpoints import Endpoint
from pinfold.podresources.server import PodResourcesServer
from pinfold.podresources.values import ContainerView, PodResourcesView, PodView
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess

METHODS = ("List", "GetAllocatableResources")
ROUNDS = 3


def view(pods: int) -> PodResourcesView:
    """Return a node with this many pods. CPU sets overlap if the machine is too small."""
    return PodResourcesView(
        pods=tuple(
            PodView(
                f"workload-{number:04}",
                "default",
                tuple(
                    ContainerView(
                        name,
                        cpus=CPUSet.of([(4 * number + 2 * place + two) % 256 for two in range(2)]),
                        memory=(MemoryBlock("memory", 1 << 30, 1 << number % 2),),
                    )
                    for place, name in enumerate(("main", "side"))
                ),
            )
            for number in range(pods)
        ),
        allocatable_cpus=CPUSet.of(range(4, 256)),
        allocatable_memory=(MemoryBlock("memory", 1 << 40, 1), MemoryBlock("memory", 1 << 40, 2)),
    )


def serve_prepared(path: Path, node: PodResourcesView) -> None:
    with ServingLoop() as loop:
        server = PodResourcesServer(loop, [Endpoint(SocketAccess(path), limit=None)])
        server.start(AnswersEncoder().encode(node))
        wait_for_stdin_eof()
        server.stop()


def serve_rebuilt(path: Path, node: PodResourcesView) -> None:
    def listing() -> bytes:
        return b"".join(map(encode_get, node.pods))

    serve_functions(path, {"List": listing, METHODS[1]: lambda: encode_allocatable(node)})


def serve_empty(path: Path, node: PodResourcesView) -> None:
    serve_functions(path, {"List": bytes})


def serve_functions(path: Path, answers: Mapping[str, Callable[[], bytes]]) -> None:
    def handler(answer: Callable[[], bytes]) -> Callable[[bytes, object], Awaitable[bytes]]:
        async def handle(_: bytes, __: object) -> bytes:
            return answer()

        return handle

    async def start() -> grpc.aio.Server:
        server = grpc.aio.server(options=[("grpc.http2.bdp_probe", 0)])
        server.add_generic_rpc_handlers((service({name: handler(answer) for name, answer in answers.items()}),))
        server.add_insecure_port(f"unix:{path}")
        await server.start()
        return server

    with ServingLoop() as loop:
        server = loop.run(start())
        wait_for_stdin_eof()
        loop.run(server.stop(None))


def serve_threads(path: Path, node: PodResourcesView) -> None:
    prepared = AnswersEncoder().encode(node)
    answers: dict[str, Callable[[bytes, object], bytes]] = {
        "List": lambda _, __: prepared.list,
        METHODS[1]: lambda _, __: prepared.allocatable,
    }
    server = grpc.server(ThreadPoolExecutor(4), handlers=[service(answers)])
    server.add_insecure_port(f"unix:{path}")
    server.start()
    wait_for_stdin_eof()


SERVERS = {"prepared": serve_prepared, "threads": serve_threads, "rebuilt": serve_rebuilt}


def service(behaviors: Mapping[str, Callable[[bytes, object], object]]) -> grpc.GenericRpcHandler[bytes, bytes]:
    methods = {name: grpc.unary_unary_rpc_method_handler(behavior) for name, behavior in behaviors.items()}
    return grpc.method_handlers_generic_handler("v1.PodResourcesLister", methods)


def wait_for_stdin_eof() -> None:
    print("ready", flush=True)
    sys.stdin.read()


@contextmanager
def server(kind: str, path: Path, pods: int) -> Iterator[None]:
    """Run a server of this kind in a separate process."""
    command = [sys.executable, "-m", "benchmarks.daemon.bench_podresources", kind, os.fspath(path), str(pods)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        try:
            process.stdout.readline()
            yield
        finally:
            process.kill()


def paced_row(pods: int, calls: int) -> Row:
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        clients = []
        for kind in ("prepared", "empty"):
            stack.enter_context(server(kind, path := Path(directory) / f"{kind}.sock", pods))
            clients.append(stack.enter_context(closing(LoadClient(path, "/v1.PodResourcesLister/List"))))
        rounds = [[time_paced_call(each) for each in clients] for _ in range(calls)]
    own, empty = map(Figure.of, zip(*rounds, strict=True))
    return Row(f"List, {pods} pods, idle server", own, reference=Reference("empty gRPC server", empty), compared="p50")


def rows(scale: Scale) -> Iterator[Row]:
    yield from (paced_row(pods, scale.pick(500, 3)) for pods in scale.pick((30, 250), (5,)))
    calls = scale.pick(1500, 30)
    for pods in scale.pick((110, 500), (5,)):
        with tempfile.TemporaryDirectory() as directory, ExitStack() as servers:
            paths = {kind: Path(directory) / kind / "kubelet.sock" for kind in SERVERS}
            for kind, path in paths.items():
                path.parent.mkdir()
                servers.enter_context(server(kind, path, pods))
            for clients in scale.pick((1, 8, 64), (1, 2)):
                yield from list_rows(pods, clients, paths, calls)
            yield from allocatable_rows(pods, paths, calls)


def measure_servers(method: str, clients: int, paths: Mapping[str, Path], calls: int) -> dict[str, Figure]:
    millis: dict[str, list[float]] = {kind: [] for kind in paths}
    for _ in range(ROUNDS):
        for kind, path in paths.items():
            millis[kind] += measure(
                path, f"/v1.PodResourcesLister/{method}", clients, max(calls // ROUNDS, 2 * clients)
            )
    return {kind: Figure.of(found) for kind, found in millis.items()}


def list_rows(pods: int, clients: int, paths: Mapping[str, Path], calls: int) -> Iterator[Row]:
    figures, plural = measure_servers("List", clients, paths, calls), "" if clients == 1 else "s"
    reference = Reference("rebuilt per call", figures["rebuilt"])
    yield Row(f"List, {pods} pods, {clients} client{plural}", figures["prepared"], reference=reference, compared="p50")
    yield Row(f"  the same bytes from gRPC's thread pool server, {clients} client{plural}", figures["threads"])


def allocatable_rows(pods: int, paths: Mapping[str, Path], calls: int) -> Iterator[Row]:
    figures = measure_servers(METHODS[1], 1, paths, calls)
    yield Row(
        f"GetAllocatableResources, {pods} pods, 1 client",
        figures["prepared"],
        reference=Reference("rebuilt per call", figures["rebuilt"]),
        compared="p50",
    )


if __name__ == "__main__":  # one of the servers, started by `server`
    {**SERVERS, "empty": serve_empty}[sys.argv[1]](Path(sys.argv[2]), view(int(sys.argv[3])))
