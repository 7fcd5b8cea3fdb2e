"""The NRI wire protocol: decodes a container runtime's calls and encodes the plugin's responses.

One socket multiplexes two connections, one for calls in each direction. Both are split into frames that carry ttrpc
messages. Only the fields that pinfold needs are decoded. Container environments and arguments, which may contain
secrets, are discarded.
Sources: containerd/nri (pkg/net/multiplex, pkg/api) and containerd/ttrpc (PROTOCOL.md).
"""

import enum
import re
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import PurePosixPath

from google.protobuf.message import DecodeError, Message

from pinfold.errors import AgentError, BadInputError
from pinfold.model.cgroup_names import CgroupNameError, checked_container_name, checked_uid, nested_slices, parse_cgroup
from pinfold.model.cgroup_settings import CFS_PERIOD_US, NO_LIMIT, Settings, normalize_quota
from pinfold.model.cpuset import CPUListError, CPUSet, NodeMask
from pinfold.model.pod import QOSClass
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.proto import ttrpc_pb2 as ttrpc

MAX_MESSAGE = 64 << 20  # bytes; containerd 1.7 lists all containers and their annotations in one message
MAX_LISTED = 50_000  # the pods and containers of the initial list, which has only created and running ones
_FIRST_FRAME = 4096  # runtimes reject a message whose first frame is longer
_FRAME = struct.Struct(">II")  # connection, length
_HEADER = struct.Struct(">IIBB")  # ttrpc: length, stream, kind, flags
# the one-byte tag of SynchronizeRequest.pods or .containers, and the field's length as a varint
_LENGTH_DELIMITED = re.compile(rb"[\x0a\x12]([\x80-\xff]{0,4}[\x00-\x7f])")
_OK, _UNKNOWN, _UNIMPLEMENTED = 0, 2, 12  # gRPC's status codes
_RUNTIME_SERVICE = "nri.pkg.api.v1alpha1.Runtime"
_MAX_TEXT = 300  # characters; longer strings from the runtime are truncated
_DEFAULT_TIMEOUT_MS = 2000  # containerd 1.7 does not report its request timeout
_RESTART_COUNT = "io.kubernetes.container.restartCount"  # a container annotation set by the kubelet
_CONTAINER_CREATED = 1  # a value of NRI's ContainerState
_FIRST_VALIDATING = frozendict({"containerd": (2, 2), "cri-o": (1, 34)})  # the releases with NRI 0.10
VALIDATE = "ValidateContainerAdjustment"  # an empty response approves the creation


class NRIError(BadInputError):
    """The data on the socket is not valid NRI, or the runtime rejected a call."""

    hint = "check that enforcement.nri.socket is the NRI socket of containerd or CRI-O, and check the runtime's log"


class CreationRejectedError(AgentError):
    """An error that makes the runtime fail a container's creation. The kubelet reports the message and retries."""


class MuxConnection(enum.IntEnum):
    """The two logical connections on an NRI socket. Each is named after the side that makes the calls."""

    RUNTIME_CALLS = 1
    PLUGIN_CALLS = 2


class MessageKind(enum.IntEnum):
    """The ttrpc message types that NRI uses."""

    REQUEST = 1
    ANSWER = 2


@dataclass(frozen=True, slots=True)
class WireMessage:
    """One ttrpc message. A request and its response have the same `stream` ID."""

    connection: MuxConnection
    stream: int
    kind: MessageKind
    data: bytes


class MessageReader:
    """A reader that reassembles ttrpc messages from arbitrary chunks of socket data.

    It buffers at most one message per connection, and allocates memory only for bytes that it has received.
    """

    def __init__(self) -> None:
        self._header = bytearray()  # the partially received frame header
        self._connection = MuxConnection.RUNTIME_CALLS
        self._frame_left = 0
        self._streams = {each: bytearray() for each in MuxConnection}

    @property
    def amid_message(self) -> bool:
        """Whether a message has been partially received."""
        return bool(self._header or self._frame_left or any(self._streams.values()))

    def feed(self, data: bytes) -> Iterable[WireMessage]:
        """Consume socket data and yield the messages that it completes.

        Raises NRIError if the data is invalid. The rest of the stream is then unusable.
        """
        rest = memoryview(data)
        while rest:
            if not self._frame_left:
                missing = _FRAME.size - len(self._header)
                self._header += rest[:missing]
                rest = rest[missing:]
                if len(self._header) == _FRAME.size:
                    self._parse_frame_header()
                continue
            piece = rest[: self._frame_left]
            rest = rest[len(piece) :]
            self._frame_left -= len(piece)
            self._streams[self._connection] += piece
            yield from self._pop_complete_messages(self._connection)

    def _parse_frame_header(self) -> None:
        number, length = _FRAME.unpack(self._header)
        self._header.clear()
        if number not in self._streams:
            raise NRIError(f"invalid NRI connection ID {number} in a frame; expected 1 or 2")
        _check_message_length("frame", length)
        self._connection, self._frame_left = MuxConnection(number), length

    def _pop_complete_messages(self, connection: MuxConnection) -> Iterable[WireMessage]:
        buffer = self._streams[connection]
        while len(buffer) >= _HEADER.size:
            length, stream, kind, _ = _HEADER.unpack_from(buffer)
            if kind not in (MessageKind.REQUEST, MessageKind.ANSWER):
                raise NRIError(f"invalid ttrpc message type {kind}; expected 1 or 2")
            _check_message_length("message", length)
            end = _HEADER.size + length
            if len(buffer) < end:
                return
            with memoryview(buffer) as view:
                found = WireMessage(connection, stream, MessageKind(kind), bytes(view[_HEADER.size : end]))
            del buffer[:end]
            yield found


def _check_message_length(kind: str, length: int) -> None:
    if length > MAX_MESSAGE + _HEADER.size:
        raise NRIError(f"a {kind} of {length} bytes exceeds the limit of {MAX_MESSAGE}")


def encode_message(message: WireMessage) -> bytes:
    """Encode a ttrpc message as NRI frames: one for the first 4096 bytes, and one for any remaining bytes."""
    whole = _HEADER.pack(len(message.data), message.stream, message.kind, 0) + message.data
    first, rest = whole[:_FIRST_FRAME], whole[_FIRST_FRAME:]
    return b"".join(_FRAME.pack(message.connection, len(piece)) + piece for piece in (first, rest) if piece)


# --- calls and responses ---


@dataclass(frozen=True, slots=True)
class Call:
    """A call from the runtime to the plugin."""

    stream: int
    method: str
    payload: bytes


def read_call(message: WireMessage) -> Call:
    """Decode a call from the runtime. Raises NRIError if it is malformed."""
    request = _parse_protobuf(ttrpc.Request(), message.data)
    return Call(message.stream, request.method, request.payload)


def check_answer(message: WireMessage) -> None:
    """Raise NRIError, with the runtime's message, if the response reports an error."""
    status = _parse_protobuf(ttrpc.Response(), message.data).status
    if status.code != _OK:
        raise NRIError(f"the runtime rejected the request: {status.message[:_MAX_TEXT]} (code {status.code})")


def register_call(name: str, index: str, stream: int = 1) -> bytes:
    """Encode the RegisterPlugin call, which is the first call that an NRI plugin sends to the runtime.

    index: two digits that determine the order in which plugins are called.
    """
    payload = nri.RegisterPluginRequest(plugin_name=name, plugin_idx=index).SerializeToString()
    request = ttrpc.Request(service=_RUNTIME_SERVICE, method="RegisterPlugin", payload=payload)
    return encode_message(
        WireMessage(MuxConnection.PLUGIN_CALLS, stream, MessageKind.REQUEST, request.SerializeToString())
    )


def answer(call: Call, reply: Message | None = None) -> bytes:
    """Encode a successful response to a call. The payload is empty if `reply` is None."""
    response = ttrpc.Response(payload=reply.SerializeToString() if reply is not None else b"")
    return _encode_response(call, response)


def unknown_method(call: Call) -> bytes:
    """Encode an Unimplemented error response. It makes NRI 0.12 runtimes resend the event as a `StateChange` call."""
    text = f"method {call.method[:64]} is not implemented"
    return _encode_response(call, ttrpc.Response(status=ttrpc.Status(code=_UNIMPLEMENTED, message=text)))


def encode_creation_rejection(call: Call, error: CreationRejectedError) -> bytes:
    """Return an error response that makes the runtime's CreateContainer call fail."""
    return _encode_response(call, ttrpc.Response(status=ttrpc.Status(code=_UNKNOWN, message=str(error))))


def _encode_response(call: Call, response: ttrpc.Response) -> bytes:
    data = response.SerializeToString()
    return encode_message(WireMessage(MuxConnection.RUNTIME_CALLS, call.stream, MessageKind.ANSWER, data))


# --- call payloads ---


class Event(enum.IntEnum):
    """The NRI pod and container events that pinfold can decode."""

    RUN_POD_SANDBOX = 1
    STOP_POD_SANDBOX = 2
    REMOVE_POD_SANDBOX = 3
    CREATE_CONTAINER = 4
    START_CONTAINER = 6
    POST_START_CONTAINER = 7
    UPDATE_CONTAINER = 8
    POST_UPDATE_CONTAINER = 9
    STOP_CONTAINER = 10
    REMOVE_CONTAINER = 11
    # a runtime that lacks this event closes the connection if a plugin subscribes to it
    VALIDATE_CONTAINER_ADJUSTMENT = 14


_EVENTS = frozenset(Event)


@dataclass(frozen=True, slots=True)
class Runtime:
    """The container runtime's identity, from its Configure call.

    request_seconds: how long the runtime waits for a response before it closes the connection.
    """

    name: str
    version: str
    nri_version: str
    request_seconds: float

    def __str__(self) -> str:
        return f"{self.name} {self.version}"

    @property
    def wants_cpusets_at_creation(self) -> bool:
        """Whether the runtime needs a container's cpuset when the container is created.

        This is true for CRI-O, whose high-performance hooks read the cpuset from the container spec and not from the cgroup.
        """
        return self.name.lower().startswith("cri-o")

    @property
    def supports_validating_plugins(self) -> bool:
        """Whether the runtime supports validating NRI plugins.

        Such a runtime can be configured to require a plugin. It also fails container creation if a validating plugin
        hangs or exits.
        """
        version = re.match(r"v?(\d{1,4})\.(\d{1,4})", self.version)
        first = _FIRST_VALIDATING.get(self.name.lower())
        known = version is not None and first is not None and (int(version[1]), int(version[2])) >= first
        return known or bool(self.nri_version)  # reported since NRI 0.12


@dataclass(frozen=True, slots=True)
class NRIContainer:
    """A container as reported by the runtime.

    id: the runtime's container ID.
    qos: derived from the pod's cgroup; None if the kubelet does not manage that cgroup.
    cpu_millis: the CPU request; 0 if there is none.
    is_restart: whether the container has been restarted.
    is_created: whether the container exists but has not been started.
    runtime_handler: the handler of the pod's RuntimeClass; empty for the runtime's default handler.
    quota_us: the CFS quota in the spec; for UpdateContainer, the one after the update.
    cpus: the cpuset in the spec; empty if it has none.
    sandbox_id: the ID of the pod's pause container.
    mems: the NUMA nodes in the spec; 0 if it has none.
    """

    id: str
    name: str
    pod_uid: str
    pod: str
    qos: QOSClass | None
    cpu_millis: int
    is_restart: bool = False
    is_created: bool = False
    runtime_handler: str = ""
    quota_us: int = NO_LIMIT
    cpus: CPUSet = field(default_factory=CPUSet)
    sandbox_id: str = field(default="", compare=False)
    mems: NodeMask = 0


@dataclass(frozen=True, slots=True)
class ContainerEvent:
    """A pod or container event from the runtime.

    qos: the pod's QoS class, as in `NRIContainer`.
    container: the affected container. None for a pod event, or if the container name or pod UID is invalid in Kubernetes.
    has_validator: for a validation, whether the runtime's own validator is enabled, which enforces required plugins.
    sandbox_id: as in `NRIContainer`.
    """

    event: Event
    pod_uid: str
    qos: QOSClass | None
    container: NRIContainer | None
    has_validator: bool = False
    sandbox_id: str = field(default="", compare=False)


def read_configure(payload: bytes) -> Runtime:
    """Decode the runtime's Configure call. Raises NRIError if it is malformed."""
    request = _parse_protobuf(nri.ConfigureRequest(), payload)
    timeout = request.request_timeout if request.request_timeout > 0 else _DEFAULT_TIMEOUT_MS
    name, version, nri_version = (
        text[:64] for text in (request.runtime_name, request.runtime_version, request.NRI_version)
    )
    return Runtime(name, version, nri_version, timeout / 1000)


def subscription(events: Iterable[Event]) -> nri.ConfigureResponse:
    """Return the Configure response that subscribes to these events.

    Raises ValueError if there are none, because a runtime treats an empty mask as all events.
    """
    mask = sum(1 << (event - 1) for event in set(events))
    if not mask:
        raise ValueError("at least one event is required: the runtime treats an empty event mask as all events")
    return nri.ConfigureResponse(events=mask)


class ContainerList:
    """The list of created and running containers that the runtime sends, possibly in chunks, after a plugin registers."""

    def __init__(self) -> None:
        self._listed = nri.SynchronizeRequest()  # only the fields that `containers` reads
        self._bytes = 0

    def add(self, payload: bytes) -> bool:
        """Add one chunk of the list, and return whether more follow. Raises NRIError if it is invalid or too long."""
        self._bytes += len(payload)
        if self._bytes > MAX_MESSAGE:
            raise NRIError(f"the container list exceeds the limit of {MAX_MESSAGE} bytes")
        more = False
        for part in _split_fields(payload):  # parsed together, the annotations would take many times their size
            piece = _parse_protobuf(nri.SynchronizeRequest(), part)
            piece.DiscardUnknownFields()
            for each in piece.containers:
                restarts = each.annotations.get(_RESTART_COUNT, "0")
                each.ClearField("annotations")
                each.annotations[_RESTART_COUNT] = restarts
            self._listed.MergeFrom(piece)
            more |= piece.more
            if len(self._listed.pods) + len(self._listed.containers) > MAX_LISTED:
                raise NRIError(f"the container list exceeds the limit of {MAX_LISTED} pods and containers")
        return more

    def containers(self) -> tuple[NRIContainer, ...]:
        """Return the containers of kubelet-managed pods."""
        pods = {pod.id: pod for pod in self._listed.pods}
        found = (_decode_container(pods.get(each.pod_sandbox_id), each) for each in self._listed.containers)
        return tuple(each for each in found if each is not None)


def _split_fields(message: bytes) -> Iterator[bytes]:
    """Split a SynchronizeRequest after each leading pod or container. Each part is a SynchronizeRequest too."""
    start = 0
    while (found := _LENGTH_DELIMITED.match(message, start)) is not None:
        end = found.end() + sum((byte & 0x7F) << 7 * place for place, byte in enumerate(found[1]))
        yield message[start:end]
        start = end
    yield message[start:]


def listed(*, more: bool) -> nri.SynchronizeResponse:
    """Return the response that acknowledges one chunk of the runtime's container list.

    more: whether further chunks follow, echoed from the request.
    """
    return nri.SynchronizeResponse(more=more)


type _ContainerRequest = (
    nri.CreateContainerRequest | nri.StartContainerRequest | nri.UpdateContainerRequest | nri.StopContainerRequest
)
_REQUESTS: Mapping[str, tuple[Event, type[_ContainerRequest]]] = frozendict(
    CreateContainer=(Event.CREATE_CONTAINER, nri.CreateContainerRequest),
    StartContainer=(Event.START_CONTAINER, nri.StartContainerRequest),
    PostStartContainer=(Event.POST_START_CONTAINER, nri.StartContainerRequest),
    UpdateContainer=(Event.UPDATE_CONTAINER, nri.UpdateContainerRequest),
    PostUpdateContainer=(Event.POST_UPDATE_CONTAINER, nri.StartContainerRequest),
    StopContainer=(Event.STOP_CONTAINER, nri.StopContainerRequest),
    RemoveContainer=(Event.REMOVE_CONTAINER, nri.StopContainerRequest),
    RunPodSandbox=(Event.RUN_POD_SANDBOX, nri.StopContainerRequest),  # pod events have no container
    StopPodSandbox=(Event.STOP_POD_SANDBOX, nri.StopContainerRequest),
    RemovePodSandbox=(Event.REMOVE_POD_SANDBOX, nri.StopContainerRequest),
)


def read_event(call: Call) -> ContainerEvent | None:
    """Decode an NRI call into a pod or container event. Return None if pinfold does not subscribe to that event.

    Up to NRI 0.11, a container start arrives as `StateChange`. Since 0.12 it has its own method.
    Raises NRIError if the payload is malformed.
    """
    if call.method == "StateChange":
        change = _parse_protobuf(nri.StateChangeEvent(), call.payload)
        if change.event not in _EVENTS:
            return None
        return _decode_event(Event(change.event), change.pod, change.container)
    if call.method == VALIDATE:
        plugins = _parse_protobuf(nri.ValidateContainerAdjustmentRequest(), call.payload).plugins
        has_validator = any(plugin.name == "default-validator" for plugin in plugins)
        return ContainerEvent(Event.VALIDATE_CONTAINER_ADJUSTMENT, "", None, None, has_validator)
    if call.method not in _REQUESTS:
        return None
    event, kind = _REQUESTS[call.method]
    request = _parse_protobuf(kind(), call.payload)
    if isinstance(request, nri.UpdateContainerRequest):  # a zero means "unchanged", and is not merged
        update = request.linux_resources.cpu
        request.container.linux.resources.cpu.MergeFrom(nri.LinuxCPU(quota=update.quota, period=update.period))
    return _decode_event(event, request.pod, request.container)


def _decode_event(event: Event, pod: nri.PodSandbox, container: nri.Container) -> ContainerEvent:
    decoded = _decode_container(pod, container)
    return ContainerEvent(event, pod.uid[:_MAX_TEXT], _get_pod_qos_class(pod), decoded, sandbox_id=pod.id[:_MAX_TEXT])


def _decode_container(pod: nri.PodSandbox | None, container: nri.Container) -> NRIContainer | None:
    if pod is None or not 0 < len(container.id) <= 128:
        return None
    try:
        uid, name = checked_uid(pod.uid), checked_container_name(container.name)
    except CgroupNameError:
        return None
    cpu = container.linux.resources.cpu
    shares = cpu.shares.value
    # The kubelet rounds shares down, so take the smallest request that yields them. The minimum is 2 shares.
    millis = -(-shares * 1000 // 1024) if shares > 2 else 0
    shown = f"{pod.namespace[:63]}/{pod.name[:253]}"
    is_restart, is_created = (
        container.annotations.get(_RESTART_COUNT, "0") != "0",
        container.state == _CONTAINER_CREATED,
    )
    qos = _get_pod_qos_class(pod)
    handler = pod.runtime_handler[:_MAX_TEXT]
    quota_us = normalize_quota(cpu.quota.value, cpu.period.value)
    cpus = mems = CPUSet()
    with suppress(CPUListError):
        cpus = CPUSet.parse(cpu.cpus)
        mems = CPUSet.parse(cpu.mems)
    return NRIContainer(
        container.id,
        name,
        uid,
        shown,
        qos,
        millis,
        is_restart,
        is_created,
        handler,
        quota_us,
        cpus,
        pod.id[:_MAX_TEXT],
        mems.mask,
    )


def _get_pod_qos_class(pod: nri.PodSandbox) -> QOSClass | None:
    return _parse_qos_class(pod.linux.cgroup_parent[:4096])


@lru_cache(maxsize=64)  # a pod has eight events or more
def _parse_qos_class(cgroup_parent: str) -> QOSClass | None:
    group = parse_cgroup(_get_pod_cgroup_path(cgroup_parent))
    return group.qos if group is not None else None


def _get_pod_cgroup_path(cgroup_parent: str) -> PurePosixPath:
    """Return the full path of a pod's cgroup. With the systemd cgroup driver, the path is derived from the slice name."""
    if "/" in cgroup_parent or not cgroup_parent.endswith(".slice"):
        return PurePosixPath(cgroup_parent)
    try:
        return nested_slices(cgroup_parent.removesuffix(".slice").split("-"))
    except CgroupNameError:
        return PurePosixPath(cgroup_parent)


# --- container adjustments ---


def created(settings: Settings) -> nri.CreateContainerResponse:
    """Return the CreateContainer response that sets the container's CPUs, memory nodes and CFS quota."""
    response = nri.CreateContainerResponse()
    if settings:
        response.adjust.linux.resources.CopyFrom(_encode_linux_resources(settings))
    return response


def updated(container_id: str, settings: Settings) -> nri.UpdateContainerResponse:
    """Return the UpdateContainer response that keeps the container on these CPUs and memory nodes."""
    response = nri.UpdateContainerResponse()
    if settings:
        update = response.update.add(container_id=container_id)
        update.linux.resources.CopyFrom(_encode_linux_resources(settings))
    return response


def _encode_linux_resources(settings: Settings) -> nri.LinuxResources:
    """Encode cpuset and CFS quota settings as NRI LinuxResources. The runtime leaves unset or empty fields unchanged."""
    cpu = nri.LinuxCPU(cpus=str(settings.cpus or ""), mems=str(CPUSet(settings.mems or 0)))
    if settings.quota_us is not None:
        cpu.quota.value, cpu.period.value = settings.quota_us, CFS_PERIOD_US
    return nri.LinuxResources(cpu=cpu)


def _parse_protobuf[AnyMessage: Message](message: AnyMessage, data: bytes) -> AnyMessage:
    """Parse a protobuf message. Raises NRIError if it is invalid. The error omits the data, which may contain secrets."""
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise NRIError(f"{len(data)} bytes are not a valid {message.DESCRIPTOR.name}") from error
    message.DiscardUnknownFields()
    return message
