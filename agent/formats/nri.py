"""NRI on the wire: bytes of a runtime's socket -> its calls, and answers -> bytes.

One socket carries two connections: on one the runtime calls the plugin, on the other the plugin calls the runtime. Frames cut
both into pieces, and ttrpc's messages lie in them. Only the fields that pinfold needs are read: environment and arguments of
containers, which may hold secrets, never leave the bytes that came.
Sources: containerd/nri (pkg/net/multiplex, pkg/api) and containerd/ttrpc (PROTOCOL.md).
"""

from __future__ import annotations

import enum
import re
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from agent.errors import AgentError, BadInputError
from agent.model.cpuset import CPUSet
from agent.model.pod import QOSClass
from agent.policy.cgroups.names import CgroupNameError, checked_container_name, checked_uid, nested_slices, parse_cgroup
from agent.policy.cgroups.settings import CFS_PERIOD_US, Settings
from agent.proto import nri_v1alpha1_pb2 as nri
from agent.proto import ttrpc_pb2 as ttrpc

MAX_MESSAGE = 64 << 20  # bytes; containerd 1.7 lists a whole node in one message, annotations included
_FIRST_FRAME = 4096  # a runtime refuses a message whose beginning lies in a longer frame
_FRAME = struct.Struct(">II")  # connection, length
_HEADER = struct.Struct(">IIBB")  # ttrpc: length, stream, kind, flags
_OK, _UNKNOWN, _UNIMPLEMENTED = 0, 2, 12  # gRPC's status codes
_RUNTIME_SERVICE = "nri.pkg.api.v1alpha1.Runtime"
_MAX_TEXT = 300  # characters of a runtime's text that are shown
_DEFAULT_TIMEOUT_MS = 2000  # containerd 1.7 does not tell its time limit
_RESTART_COUNT = "io.kubernetes.container.restartCount"  # the kubelet's annotation of a container
_CONTAINER_CREATED = 1  # of ContainerState
_FIRST_VALIDATING = {"containerd": (2, 2), "cri-o": (1, 34)}  # the releases with NRI 0.10
VALIDATE = "ValidateContainerAdjustment"  # an empty response approves the creation
AnyMessage = TypeVar("AnyMessage", bound=Message)


class NRIError(BadInputError):
    """What came through the socket is not NRI, or the runtime refused."""

    hint = "see that enforcement.nri.socket is the NRI socket of containerd or CRI-O, and read the runtime's log"


class CreationRejectedError(AgentError):
    """A container must not be created now. The kubelet shows the message to the pod's owner, and retries."""


class MuxConnection(enum.IntEnum):
    """The logical connections, by who calls there."""

    RUNTIME_CALLS = 1
    PLUGIN_CALLS = 2


class MessageKind(enum.IntEnum):
    """Kinds of ttrpc messages that NRI uses."""

    REQUEST = 1
    ANSWER = 2


@dataclass(frozen=True, slots=True)
class WireMessage:
    """One ttrpc message. stream: pairs an answer with its request."""

    connection: MuxConnection
    stream: int
    kind: MessageKind
    data: bytes


class MessageReader:
    """Puts messages together from the bytes of one socket, wherever these are cut. It keeps one message for each connection at
    most, and never more than has come."""

    def __init__(self) -> None:
        self._header = bytearray()  # of a frame, as long as it is not whole
        self._connection = MuxConnection.RUNTIME_CALLS
        self._frame_left = 0
        self._streams = {each: bytearray() for each in MuxConnection}

    @property
    def amid_message(self) -> bool:
        """Whether a message has begun whose end has not come."""
        return bool(self._header or self._frame_left or any(self._streams.values()))

    def feed(self, data: bytes) -> Iterable[WireMessage]:
        """The messages that these bytes complete. Raises NRIError; then nothing that follows can be read."""
        rest = memoryview(data)
        while rest:
            if not self._frame_left:
                missing = _FRAME.size - len(self._header)
                self._header += rest[:missing]
                rest = rest[missing:]
                if len(self._header) == _FRAME.size:
                    self._begin_frame()
                continue
            piece = rest[: self._frame_left]
            rest = rest[len(piece) :]
            self._frame_left -= len(piece)
            self._streams[self._connection] += piece
            yield from self._whole(self._connection)

    def _begin_frame(self) -> None:
        number, length = _FRAME.unpack(self._header)
        self._header.clear()
        if number not in tuple(MuxConnection):
            raise NRIError(f"a frame of connection {number}, where NRI has 1 and 2")
        _check_length("frame", length)
        self._connection, self._frame_left = MuxConnection(number), length

    def _whole(self, connection: MuxConnection) -> Iterable[WireMessage]:
        buffer = self._streams[connection]
        while len(buffer) >= _HEADER.size:
            length, stream, kind, _ = _HEADER.unpack_from(buffer)
            if kind not in tuple(MessageKind):
                raise NRIError(f"a message of kind {kind}, where NRI has 1 and 2")
            _check_length("message", length)
            end = _HEADER.size + length
            if len(buffer) < end:
                return
            with memoryview(buffer) as view:
                found = WireMessage(connection, stream, MessageKind(kind), bytes(view[_HEADER.size : end]))
            del buffer[:end]
            yield found


def _check_length(what: str, length: int) -> None:
    if length > MAX_MESSAGE + _HEADER.size:
        raise NRIError(f"a {what} of {length} bytes, at most {MAX_MESSAGE} are read")


def encode_message(message: WireMessage) -> bytes:
    """The frames of one message: its first 4096 bytes, then the rest."""
    whole = _HEADER.pack(len(message.data), message.stream, message.kind, 0) + message.data
    first, rest = whole[:_FIRST_FRAME], whole[_FIRST_FRAME:]
    return b"".join(_FRAME.pack(message.connection, len(piece)) + piece for piece in (first, rest) if piece)


# --- calls and answers ---


@dataclass(frozen=True, slots=True)
class Call:
    """A call of the runtime's."""

    stream: int
    method: str
    payload: bytes


def read_call(message: WireMessage) -> Call:
    """What the runtime calls. Raises NRIError."""
    request = _parsed(ttrpc.Request(), message.data)
    return Call(message.stream, request.method, request.payload)


def check_answer(message: WireMessage) -> None:
    """Raises NRIError where the runtime refused our call, in its words."""
    status = _parsed(ttrpc.Response(), message.data).status
    if status.code != _OK:
        raise NRIError(f"the runtime refused: {status.message[:_MAX_TEXT]} (code {status.code})")


def register_call(name: str, index: str, stream: int = 1) -> bytes:
    """The first call to a runtime. index: two digits; plugins are called in their order."""
    payload = nri.RegisterPluginRequest(plugin_name=name, plugin_idx=index).SerializeToString()
    request = ttrpc.Request(service=_RUNTIME_SERVICE, method="RegisterPlugin", payload=payload)
    return encode_message(
        WireMessage(MuxConnection.PLUGIN_CALLS, stream, MessageKind.REQUEST, request.SerializeToString())
    )


def answer(call: Call, reply: Message | None = None) -> bytes:
    """The answer to a call; an empty message where there is nothing to say."""
    response = ttrpc.Response(payload=reply.SerializeToString() if reply is not None else b"")
    return _answer(call, response)


def unknown_method(call: Call) -> bytes:
    """The answer to a call that we do not have; NRI 0.12 then tells the same by `StateChange`."""
    text = f"method {call.method[:64]} is not served"
    return _answer(call, ttrpc.Response(status=ttrpc.Status(code=_UNIMPLEMENTED, message=text)))


def rejection(call: Call, error: CreationRejectedError) -> bytes:
    """Return the response that fails a CreateContainer call."""
    return _answer(call, ttrpc.Response(status=ttrpc.Status(code=_UNKNOWN, message=str(error))))


def _answer(call: Call, response: ttrpc.Response) -> bytes:
    data = response.SerializeToString()
    return encode_message(WireMessage(MuxConnection.RUNTIME_CALLS, call.stream, MessageKind.ANSWER, data))


# --- what the calls say ---


class Event(enum.IntEnum):
    """What a runtime tells of pods and containers, as far as pinfold asks for it."""

    RUN_POD_SANDBOX = 1
    STOP_POD_SANDBOX = 2
    REMOVE_POD_SANDBOX = 3
    CREATE_CONTAINER = 4
    START_CONTAINER = 6
    POST_START_CONTAINER = 7
    UPDATE_CONTAINER = 8
    STOP_CONTAINER = 10
    REMOVE_CONTAINER = 11
    VALIDATE_CONTAINER_ADJUSTMENT = 14  # a runtime that does not know it closes the connection


@dataclass(frozen=True, slots=True)
class Runtime:
    """What a runtime says of itself. request_seconds: how long it waits for an answer before it closes the connection."""

    name: str
    version: str
    nri_version: str
    request_seconds: float

    def __str__(self) -> str:
        return f"{self.name} {self.version}"

    @property
    def wants_cpusets_at_creation(self) -> bool:
        """CRI-O's hooks for fast pods read the CPUs in a container's specification, and never its cgroup."""
        return self.name.lower().startswith("cri-o")

    @property
    def validates(self) -> bool:
        """Whether it can require plugins, and fails a creation if a validating plugin hangs or has exited."""
        version = re.match(r"v?(\d{1,4})\.(\d{1,4})", self.version)
        first = _FIRST_VALIDATING.get(self.name.lower())
        known = version is not None and first is not None and (int(version[1]), int(version[2])) >= first
        return known or bool(self.nri_version)  # reported since NRI 0.12


@dataclass(frozen=True, slots=True)
class NRIContainer:
    """A container as the runtime knows it. id: the runtime's own. qos: by its pod's cgroup; None where that is not a kubelet's.

    cpu_millis: the CPU request, 0 for none.
    is_restart: an earlier instance has run in this pod.
    is_created: it exists and has not been started.
    """

    id: str
    name: str
    pod_uid: str
    pod: str
    qos: QOSClass | None
    cpu_millis: int
    is_restart: bool = False
    is_created: bool = False


@dataclass(frozen=True, slots=True)
class ContainerEvent:
    """qos: of the pod, as a container has it. container: None for a pod's own event, and for a container that no kubelet can have
    made, by its name or its pod's UID."""

    event: Event
    pod_uid: str
    qos: QOSClass | None
    container: NRIContainer | None


def read_configure(payload: bytes) -> Runtime:
    """Raises NRIError."""
    request = _parsed(nri.ConfigureRequest(), payload)
    timeout = request.request_timeout if request.request_timeout > 0 else _DEFAULT_TIMEOUT_MS
    name, version, nri_version = (
        text[:64] for text in (request.runtime_name, request.runtime_version, request.NRI_version)
    )
    return Runtime(name, version, nri_version, timeout / 1000)


def subscription(events: Iterable[Event]) -> nri.ConfigureResponse:
    """Asks for these events. Raises ValueError for none: a runtime takes that for all of them."""
    mask = sum(1 << (event - 1) for event in set(events))
    if not mask:
        raise ValueError("a subscription without events means all of them")
    return nri.ConfigureResponse(events=mask)


class ContainerList:
    """The containers that are created or run, as a runtime lists them after a plugin has registered, in one piece or several."""

    def __init__(self) -> None:
        self._listed = nri.SynchronizeRequest()

    def add(self, payload: bytes) -> bool:
        """Take one piece; whether more of them follow. Raises NRIError."""
        piece = _parsed(nri.SynchronizeRequest(), payload)
        self._listed.MergeFrom(piece)
        if self._listed.ByteSize() > MAX_MESSAGE:
            raise NRIError(f"a list of containers of more than {MAX_MESSAGE} bytes")
        return piece.more

    def containers(self) -> tuple[NRIContainer, ...]:
        """Those of pods that a kubelet can have made."""
        pods = {pod.id: pod for pod in self._listed.pods}
        found = (_container(pods.get(each.pod_sandbox_id), each) for each in self._listed.containers)
        return tuple(each for each in found if each is not None)


def listed(*, more: bool) -> nri.SynchronizeResponse:
    """Takes note of one piece of the list; more: as the runtime had it."""
    return nri.SynchronizeResponse(more=more)


_ContainerRequest = (
    nri.CreateContainerRequest | nri.StartContainerRequest | nri.UpdateContainerRequest | nri.StopContainerRequest
)
_REQUESTS: Mapping[str, tuple[Event, type[_ContainerRequest]]] = {
    "CreateContainer": (Event.CREATE_CONTAINER, nri.CreateContainerRequest),
    "StartContainer": (Event.START_CONTAINER, nri.StartContainerRequest),
    "PostStartContainer": (Event.POST_START_CONTAINER, nri.StartContainerRequest),
    "UpdateContainer": (Event.UPDATE_CONTAINER, nri.UpdateContainerRequest),
    "StopContainer": (Event.STOP_CONTAINER, nri.StopContainerRequest),
    "RemoveContainer": (Event.REMOVE_CONTAINER, nri.StopContainerRequest),
    "RunPodSandbox": (Event.RUN_POD_SANDBOX, nri.StopContainerRequest),  # this and the next two have the pod alone
    "StopPodSandbox": (Event.STOP_POD_SANDBOX, nri.StopContainerRequest),
    "RemovePodSandbox": (Event.REMOVE_POD_SANDBOX, nri.StopContainerRequest),
}


def read_event(call: Call) -> ContainerEvent | None:
    """What a call tells of a container; None for one that tells nothing we asked for. Raises NRIError.

    Until NRI 0.11 a start comes as `StateChange`, from 0.12 on as a call of its own.
    """
    if call.method == "StateChange":
        change = _parsed(nri.StateChangeEvent(), call.payload)
        if change.event not in tuple(Event):
            return None
        return _event(Event(change.event), change.pod, change.container)
    if call.method not in _REQUESTS:
        return None
    event, kind = _REQUESTS[call.method]
    request = _parsed(kind(), call.payload)
    return _event(event, request.pod, request.container)


def _event(event: Event, pod: nri.PodSandbox, container: nri.Container) -> ContainerEvent:
    return ContainerEvent(event, pod.uid[:_MAX_TEXT], _pod_qos(pod), _container(pod, container))


def _container(pod: nri.PodSandbox | None, container: nri.Container) -> NRIContainer | None:
    if pod is None or not 0 < len(container.id) <= 128:
        return None
    try:
        uid, name = checked_uid(pod.uid), checked_container_name(container.name)
    except CgroupNameError:
        return None
    shares = container.linux.resources.cpu.shares.value
    # the kubelet rounds shares down, so the request is the smallest that gives them; 2 shares are the least there is
    millis = -(-shares * 1000 // 1024) if shares > 2 else 0
    shown = f"{pod.namespace[:63]}/{pod.name[:253]}"
    is_restart, is_created = (
        container.annotations.get(_RESTART_COUNT, "0") != "0",
        container.state == _CONTAINER_CREATED,
    )
    return NRIContainer(container.id, name, uid, shown, _pod_qos(pod), millis, is_restart, is_created)


def _pod_qos(pod: nri.PodSandbox) -> QOSClass | None:
    group = parse_cgroup(_pod_cgroup(pod.linux.cgroup_parent[:4096]))
    return group.qos if group is not None else None


def _pod_cgroup(parent: str) -> PurePosixPath:
    """A pod's cgroup; with systemd's driver the runtime names the innermost slice alone."""
    if "/" in parent or not parent.endswith(".slice"):
        return PurePosixPath(parent)
    try:
        return nested_slices(parent.removesuffix(".slice").split("-"))
    except CgroupNameError:
        return PurePosixPath(parent)


# --- what a container is given ---


def created(settings: Settings) -> nri.CreateContainerResponse:
    """Has the runtime create the container with these CPUs, memory nodes and quota."""
    response = nri.CreateContainerResponse()
    if settings:
        response.adjust.linux.resources.CopyFrom(_resources(settings))
    return response


def updated(container_id: str, settings: Settings) -> nri.UpdateContainerResponse:
    """Has the runtime keep these CPUs and memory nodes in a change of the container's resources; the rest of it stays."""
    response = nri.UpdateContainerResponse()
    if settings:
        update = response.update.add(container_id=container_id)
        update.linux.resources.CopyFrom(_resources(settings))
    return response


def _resources(settings: Settings) -> nri.LinuxResources:
    """What is not set, and an empty set, means "no change" to a runtime."""
    cpu = nri.LinuxCPU(cpus=str(settings.cpus or ""), mems=str(CPUSet(settings.mems or 0)))
    if settings.quota_us is not None:
        cpu.quota.value, cpu.period.value = settings.quota_us, CFS_PERIOD_US
    return nri.LinuxResources(cpu=cpu)


def _parsed(message: AnyMessage, data: bytes) -> AnyMessage:
    """Raises NRIError. What came is never part of its text."""
    try:
        message.ParseFromString(data)
    except DecodeError as error:
        raise NRIError(f"{len(data)} bytes are no {message.DESCRIPTOR.name}") from error
    message.DiscardUnknownFields()
    return message
