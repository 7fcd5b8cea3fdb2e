"""The read-only gRPC service `pinfold.node.v1.Node`, served on its own unix socket with health checks and reflection.

NodeFeed turns each change of the node into an event, and buffers the newest events. Each watcher tracks its own position in
that buffer, so a slow watcher never delays the others. A watcher that falls too far behind receives the full state.

OccupancyFeed builds occupancy reports on demand. A watcher receives the delta between its last report and the newest one.

The server limits the request size, the number of calls and watchers, and the size and age of unread responses. Only one
Explain request is evaluated at a time.
"""

import asyncio
import json
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from urllib.parse import quote

import grpc
import grpc.aio
from google.protobuf.message import DecodeError, Message
from grpc_health.v1 import health, health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection

from pinfold import __version__
from pinfold.errors import AgentError
from pinfold.explain.rules.findings import list_findings
from pinfold.model.derived import IncrementalCache
from pinfold.occupancy.formats.report import OccupancyEncoder, encode_changes
from pinfold.occupancy.rules.report import NodeIdentity, OccupancyMaker
from pinfold.occupancy.rules.values import Occupancy
from pinfold.pods.desired import DesiredPod
from pinfold.proto import node_v1_pb2 as v1
from pinfold.status.node_view import NodeSnapshots, NodeView, find_pod
from pinfold.support.parsing.documents import MAX_BYTES
from pinfold.support.process.query_work import working_for
from pinfold.support.servers.connections import NODE_SERVICE
from pinfold.support.servers.grpc import TOO_MANY_UNREAD, GRPCServerLimits, UnreadResponseLimiter, create_limited_server
from pinfold.support.servers.loop import ServingLoop
from pinfold.support.servers.sockets import SocketAccess, SocketFile, SocketPathError
lazy from pinfold.explain.display.explanation import Explanation, explain_each, with_warnings
lazy from pinfold.pods.formats.manifests import ManifestError, decode_manifests
lazy from pinfold.pods.formats.workloads.pod_templates import NoPodError, PodTemplate, decode_templates
lazy from pinfold.status.formats.node_messages import explanation_message, node_message, pod_message, position_message

KEPT_CHANGES = 256
# size limit of the buffered events; with many pods, an event is 10 KiB and the full state only a few times larger
KEPT_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class _BufferedChange:
    """A node change event, buffered for watchers that have not read it yet."""

    number: int  # counts from 1 in this process
    position: tuple[str, int]
    event: bytes


class NodeFeed:
    """A feed of node changes for watchers. Not thread-safe. Call `set_view` before any other method.

    Events are built lazily when a watcher reads, so all changes between two reads are merged into one event.

    name: the node's name.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._changes: deque[_BufferedChange] = deque(maxlen=KEPT_CHANGES)
        self._bytes = 0  # total size of the retained events
        self._messages: IncrementalCache[str, v1.Pod] = IncrementalCache()
        self._pods: Mapping[str, v1.Pod] = {}
        self._node = v1.NodeState()
        self._position = v1.Position()
        self._whole: tuple[int, v1.State] | None = None
        self._updated = asyncio.Event()
        self._unread: NodeView | None = None
        self._number = 0

    def set_view(self, view: NodeView) -> None:
        """Store a new snapshot of the node and wake the watchers."""
        self._unread = view
        updated, self._updated = self._updated, asyncio.Event()
        updated.set()

    def _build_pending_event(self) -> None:
        """Build the change event for the newest node snapshot, if it has not been built yet."""
        view, self._unread = self._unread, None
        if view is None:
            return
        before = self._pods
        self._pods = self._build_pod_messages(view)
        status = view.status(pods=False)
        self._node = node_message(status, self._name, view.state.boot_id, __version__)
        self._position = position_message(view.state)
        changed = [message for uid, message in self._pods.items() if before.get(uid) is not message]
        moved = list(before) != list(self._pods)
        event = v1.WatchEvent(
            kind=v1.WatchEvent.CHANGE,
            state=v1.State(position=self._position, node=self._node, pods=changed),
            removed_uids=before.keys() - self._pods.keys(),
            order=list(self._pods) if moved else (),
        )
        self._number += 1
        self._buffer_change(_BufferedChange(self._number, self.position, event.SerializeToString()))

    def _build_pod_messages(self, view: NodeView) -> Mapping[str, v1.Pod]:
        """Return the message of every pod. One that has not changed is the same object as before."""
        state, managers = view.external_state, view.managers

        def build(uid: str) -> v1.Pod:
            record = state.pods[uid]
            findings = list_findings(managers, state.grants, record, view)
            verdicts = view.verification.verdicts_for_pod(record.pod)
            message = pod_message(record, state.grants, managers.gates, findings, verdicts)
            return self._pods[uid] if self._pods.get(uid) == message else message

        context = managers, view.suspension, view.verification.disabled
        return self._messages.update(build, *view.list_inputs(state), context=context)

    def _buffer_change(self, change: _BufferedChange) -> None:
        """Append a change, and drop the oldest ones if the count or size limit is exceeded."""
        changes = self._changes
        self._bytes += len(change.event)
        while changes and (self._bytes > KEPT_BYTES or len(changes) == changes.maxlen):
            self._bytes -= len(changes.popleft().event)
        changes.append(change)

    @property
    def sequence_number(self) -> int:
        """The sequence number of the newest change."""
        self._build_pending_event()
        return self._number

    @property
    def position(self) -> tuple[str, int]:
        """The epoch and generation of the newest node snapshot."""
        self._build_pending_event()
        return self._position.epoch, self._position.generation

    def full_state(self) -> v1.State:
        """Return the node's current state, including all pods."""
        self._build_pending_event()
        if self._whole is None or self._whole[0] != self.sequence_number:
            pods = self._pods.values()
            self._whole = (self.sequence_number, v1.State(position=self._position, node=self._node, pods=pods))
        return self._whole[1]

    def state_without_pods(self) -> v1.State:
        """Return the node's current state without its pods."""
        self._build_pending_event()
        return v1.State(position=self._position, node=self._node)

    def find_sequence_number(self, position: tuple[str, int]) -> int | None:
        """Return the sequence number of the change at `position`, so that a watch can resume from there.

        Return None if that change is not in the buffer.
        """
        self._build_pending_event()
        number = next((change.number for change in self._changes if change.position == position), None)
        # An earlier agent may have shown other pods at this position, as before a release. The first change has them all.
        return 0 if number == 1 else number

    def next_change_after(self, sequence_number: int) -> _BufferedChange | None:
        """Return the change that follows `sequence_number`; None if that change was dropped from the buffer.

        `sequence_number` must be lower than that of the newest change.
        """
        self._build_pending_event()
        first = self._changes[0].number
        return self._changes[sequence_number + 1 - first] if sequence_number + 1 >= first else None

    async def wait_for_change(self, sequence_number: int, timeout_seconds: float) -> bool:
        """Wait up to `timeout_seconds` for a change after `sequence_number`; return whether there is one."""
        if self.sequence_number > sequence_number:
            return True
        try:
            async with asyncio.timeout(timeout_seconds):
                await self._updated.wait()
        except TimeoutError:
            return False
        return True


KEPT_REPORTS = 32  # a full report of 250 pods uses about 400 kB of memory


class OccupancyFeed:
    """Builds occupancy reports and retains recent ones to compute deltas. Not thread-safe."""

    def __init__(self, identity: NodeIdentity) -> None:
        self._maker = OccupancyMaker(identity)
        self._encoder = OccupancyEncoder()
        self._reports: deque[Occupancy] = deque(maxlen=KEPT_REPORTS)
        self._last_view: NodeView | None = None
        self._text: tuple[Occupancy, str] | None = None

    def get_report(self, view: NodeView) -> Occupancy:
        """Return the occupancy report for a node snapshot, building it only if its inputs have changed."""
        before = self._last_view
        if before is None or before.report_stamp != view.report_stamp or not view.has_same_report_as(before):
            self._reports.append(view.build_report(self._maker, time.time()))
            self._last_view = view
        return self._reports[-1]

    def find_report(self, position: v1.Position) -> Occupancy | None:
        """Return the report with the given epoch and generation, or None if it is no longer retained."""
        wanted = position.epoch, position.generation
        return next((each for each in self._reports if (str(each.epoch), each.generation) == wanted), None)

    def full_state(self, report: Occupancy) -> str:
        """Return a full report encoded as JSON."""
        if self._text is None or self._text[0] is not report:
            self._text = report, self._encoder.encode(report)
        return self._text[1]


def _build_change_event(base: Occupancy, report: Occupancy) -> v1.OccupancyEvent:
    """Build the event that contains the delta from `base` to `report`."""
    return v1.OccupancyEvent(
        kind=v1.OccupancyEvent.CHANGE,
        position=position_message(report),
        base=position_message(base),
        report_json=encode_changes(base, report),
    )


SERVICE = v1.DESCRIPTOR.services_by_name["Node"].full_name
MAX_WATCHERS = 64
MAX_EXPLAINED = 32  # pods per Explain call
MAX_WAITING = 8  # concurrent Explain calls
_HEARTBEAT_SECONDS = 30
_MAX_BEAT_SECONDS = 3600
_READ_SECONDS = 60.0  # timeout for a watcher to read one event
_STOP_SECONDS = 1.0
UNREAD_BYTES = 8 * 1024 * 1024  # the memory used is twice this, because each response is built for its call
BOUNDS = GRPCServerLimits(
    connections=NODE_SERVICE, streams=MAX_WATCHERS + 16, request_bytes=MAX_BYTES + 4096, calls=2 * MAX_WATCHERS
)

type Context = grpc.aio.ServicerContext[bytes, bytes]


class NodeService:
    """The gRPC server of the Node service. Publish a node snapshot to `snapshots` before calling `start`.

    name: the node's name.
    identity: the node's identity in occupancy reports; defaults to its name.
    """

    def __init__(
        self,
        loop: ServingLoop,
        access: SocketAccess,
        snapshots: NodeSnapshots,
        name: str,
        identity: NodeIdentity | None = None,
    ) -> None:
        self._loop = loop
        self._file = SocketFile(access)
        self._is_subscribed = False  # whether the service has subscribed to the snapshots
        self._snapshots = snapshots
        self._feed = NodeFeed(name)
        self._occupancy = OccupancyFeed(identity or NodeIdentity(name))
        self._health = health.aio.HealthServicer()  # type: ignore[attr-defined] # missing in the stubs
        self._server: grpc.aio.Server | None = None
        self._watchers = 0
        self._unread = UnreadResponseLimiter(UNREAD_BYTES)
        self._explaining = ThreadPoolExecutor(1, "explain")  # one at a time: each costs at least as much as a decision
        self._waiting = 0

    @property
    def watcher_count(self) -> int:
        """The number of connected watchers."""
        return self._watchers

    @property
    def is_socket_missing(self) -> bool:
        """Whether the socket file was removed. `stop` followed by `start` recreates it."""
        return self._file.is_socket_missing

    def start(self) -> None:
        """Start serving. Raises SocketInUseError or SocketPathError."""
        self._loop.run(self._start())
        if not self._is_subscribed:
            self._is_subscribed = True
            self._snapshots.add_listener(lambda view: self._loop.call_soon(lambda: self._on_new_view(view)))

    def stop(self) -> None:
        """Remove the socket file, close all streams and stop the server."""
        self._loop.run(self._stop())

    async def _start(self) -> None:
        self._on_new_view(self._snapshots.read()[1])
        path = self._file.prepare_bind_path()
        server = create_limited_server(BOUNDS, self._loop.budget)
        server.add_generic_rpc_handlers((self._build_rpc_handlers(),))
        health_pb2_grpc.add_HealthServicer_to_server(self._health, server)
        names = (SERVICE, health_pb2.DESCRIPTOR.services_by_name["Health"].full_name, reflection.SERVICE_NAME)
        reflection.enable_server_reflection(names, server)
        try:
            server.add_insecure_port(f"unix:{quote(str(path))}")
        except RuntimeError as error:
            raise SocketPathError(
                self._file.access.path, f"cannot listen: {error}", "see gRPC's preceding log message for the cause"
            ) from error
        self._server = server
        await server.start()
        self._file.move_to_final_path()

    async def _stop(self) -> None:
        self._file.remove_if_owned()
        if self._server is not None:
            await self._server.stop(_STOP_SECONDS)
            self._server = None

    def _on_new_view(self, view: NodeView) -> None:
        self._feed.set_view(view)
        serving = health_pb2.HealthCheckResponse
        status = serving.SERVING if view.ready else serving.NOT_SERVING
        self._tasks = [asyncio.ensure_future(self._health.set(name, status)) for name in ("", SERVICE)]

    def _build_rpc_handlers(self) -> grpc.GenericRpcHandler[bytes, bytes]:
        # Without serializers the methods get raw bytes, so that malformed requests cannot flood the log.
        handlers = {
            "Status": grpc.unary_unary_rpc_method_handler(self._handle_status),
            "Watch": grpc.unary_stream_rpc_method_handler(self._handle_watch),
            "Explain": grpc.unary_unary_rpc_method_handler(self._handle_explain),
            "GetOccupancy": grpc.unary_unary_rpc_method_handler(self._handle_get_occupancy),
            "WatchOccupancy": grpc.unary_stream_rpc_method_handler(self._handle_watch_occupancy),
        }
        return grpc.method_handlers_generic_handler(SERVICE, handlers)

    async def _handle_status(self, data: bytes, context: Context) -> bytes:
        await _decode_request(v1.StatusRequest, data, context)
        return await self._serialize_response(v1.StatusResponse(state=self._feed.full_state()), context)

    async def _handle_watch(self, data: bytes, context: Context) -> None:
        await self._stream_events(
            self._iter_watch_events(await _decode_request(v1.WatchRequest, data, context)), context
        )

    async def _stream_events(self, events: AsyncIterator[bytes], context: Context) -> None:
        if self._watchers >= MAX_WATCHERS:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, f"too many watchers: the limit is {MAX_WATCHERS}")
        self._watchers += 1
        try:
            async for event in events:
                try:
                    async with asyncio.timeout(_READ_SECONDS):
                        await context.write(event)
                except TimeoutError:
                    await context.abort(
                        grpc.StatusCode.ABORTED, f"the client did not read a watch event within {_READ_SECONDS:g} s"
                    )
        finally:
            self._watchers -= 1

    async def _iter_watch_events(self, request: v1.WatchRequest) -> AsyncIterator[bytes]:
        feed = self._feed
        beat = min(request.beat_seconds or _HEARTBEAT_SECONDS, _MAX_BEAT_SECONDS)
        resume = (request.resume.epoch, request.resume.generation)
        at = feed.find_sequence_number(resume) if request.HasField("resume") else None
        if at is None:
            at = feed.sequence_number
            yield _encode_full_state_event(feed, 0)
        elif feed.sequence_number == at:
            yield v1.WatchEvent(kind=v1.WatchEvent.CHANGE, state=feed.state_without_pods()).SerializeToString()
        while True:
            if not await feed.wait_for_change(at, beat):
                position = v1.Position(epoch=feed.position[0], generation=feed.position[1])
                yield v1.WatchEvent(kind=v1.WatchEvent.BEAT, state=v1.State(position=position)).SerializeToString()
            elif (change := feed.next_change_after(at)) is not None:
                at = change.number
                yield change.event
            else:
                lost, at = feed.sequence_number - at, feed.sequence_number
                yield _encode_full_state_event(feed, lost)

    async def _handle_get_occupancy(self, data: bytes, context: Context) -> bytes:
        await _decode_request(v1.GetOccupancyRequest, data, context)
        report = self._occupancy.get_report(self._snapshots.read()[1])
        text = self._occupancy.full_state(report)
        return await self._serialize_response(
            v1.GetOccupancyResponse(position=position_message(report), report_json=text), context
        )

    async def _handle_watch_occupancy(self, data: bytes, context: Context) -> None:
        request = await _decode_request(v1.WatchOccupancyRequest, data, context)
        await self._stream_events(self._iter_occupancy_events(request), context)

    async def _iter_occupancy_events(self, request: v1.WatchOccupancyRequest) -> AsyncIterator[bytes]:
        feed, reports = self._feed, self._occupancy
        beat = min(request.beat_seconds or _HEARTBEAT_SECONDS, _MAX_BEAT_SECONDS)
        at = feed.sequence_number
        report = reports.get_report(self._snapshots.read()[1])
        sent = reports.find_report(request.resume) if request.HasField("resume") else None
        if sent is None:
            kind, sent = v1.OccupancyEvent.WHOLE, report
            text = reports.full_state(report)
            yield v1.OccupancyEvent(kind=kind, position=position_message(report), report_json=text).SerializeToString()
        while True:
            report = reports.get_report(self._snapshots.read()[1])
            if report is not sent:
                yield _build_change_event(sent, report).SerializeToString()
                sent = report
            elif not await feed.wait_for_change(at, beat):
                kind = v1.OccupancyEvent.BEAT
                yield v1.OccupancyEvent(kind=kind, position=position_message(sent)).SerializeToString()
            at = feed.sequence_number

    async def _handle_explain(self, data: bytes, context: Context) -> bytes:
        request = await _decode_request(v1.ExplainRequest, data, context)
        if self._waiting >= MAX_WAITING:
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, "too many concurrent Explain requests")
        self._waiting, is_over = self._waiting + 1, threading.Event()

        def explain() -> list[v1.Explanation]:
            with working_for(is_over.is_set):
                explained = _explain_requested_pods(self._snapshots.read()[1].with_preview, request)
                return [explanation_message(each.text, each.encoded, json.dumps(each.encoded)) for each in explained]

        try:
            messages = await asyncio.get_running_loop().run_in_executor(self._explaining, explain)
        except LookupError as error:
            await context.abort(grpc.StatusCode.NOT_FOUND, str(error.args[0]))
        except AgentError as error:
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, f"{error} ({error.hint})" if error.hint else str(error)
            )
        finally:
            self._waiting -= 1
            is_over.set()
        return await self._serialize_response(v1.ExplainResponse(explanations=messages), context)

    async def _serialize_response(self, message: Message, context: Context) -> bytes:
        """Serialize a response, or abort the call if the total size of unread responses would exceed the limit."""
        response = message.SerializeToString()
        if not self._unread.try_reserve(len(response), context):
            del message, response  # otherwise the error's traceback retains both until the client disconnects
            await context.abort(grpc.StatusCode.RESOURCE_EXHAUSTED, TOO_MANY_UNREAD)
        return response


async def _decode_request[M: Message](message_type: type[M], data: bytes, context: Context) -> M:
    """Decode a request message. Aborts the call if it is malformed."""
    try:
        return message_type.FromString(data)
    except DecodeError as error:
        await context.abort(grpc.StatusCode.INTERNAL, f"grpc: error unmarshalling request: {error}")
        raise AssertionError from error  # abort has raised


def _encode_full_state_event(feed: NodeFeed, lost_changes: int) -> bytes:
    event = v1.WatchEvent(kind=v1.WatchEvent.WHOLE, state=feed.full_state(), lost_changes=lost_changes)
    return event.SerializeToString()


class _TooManyManifestsError(AgentError):
    """An Explain request contains too many pods."""


def _decode_requested_pods(view: NodeView, manifest: bytes) -> tuple[Sequence[DesiredPod | PodTemplate], list[str]]:
    """Return the Pods and pod templates of a manifest, and a warning for each workload that cannot be checked.

    Raises AgentError if a Pod is invalid, or if such a workload leaves nothing to explain.
    """
    described: Sequence[DesiredPod | PodTemplate]
    try:
        decoded = decode_templates(manifest, "manifest", gates=view.managers.gates, queue_label=view.queue_label)
        described, errors = decoded.templates, decoded.errors
    except NoPodError:  # an empty manifest is valid
        return [], []
    except ManifestError as error:
        found = decode_manifests(manifest, "manifest", gates=view.managers.gates, queue_label=view.queue_label)
        if found.problems:
            raise found.problems[0] from None
        described, errors = found.pods, [error]
    if errors and not described:
        raise errors[0]
    return described, [f"not checked: {error} ({error.hint})" for error in errors[:MAX_EXPLAINED]]


def _explain_requested_pods(view: NodeView, request: v1.ExplainRequest) -> list[Explanation]:
    """Explain the allocation decision for a pod given by name, or for each pod in a manifest.

    Raises LookupError if the name is unknown, or AgentError if the manifest is invalid.
    """
    if request.WhichOneof("subject") != "manifest":
        pod = find_pod(view, request.pod)
        if pod is None:
            raise LookupError(f"pod {request.pod} not found among the admitted and rejected pods")
        return [view.explain(pod)]
    described, warnings = _decode_requested_pods(view, request.manifest)
    if len(described) > MAX_EXPLAINED:
        raise _TooManyManifestsError(
            f"the manifest has too many pods: {len(described)}", hint=f"send at most {MAX_EXPLAINED} pods per request"
        )
    return [with_warnings(explanation, warnings) for explanation in explain_each(view.take_snapshot(), described)]
