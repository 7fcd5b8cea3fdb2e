"""A runtime with NRI for tests: it can be slow, silent, cut frames anywhere and go away."""

from __future__ import annotations

import contextlib
import itertools
import socket
import struct
from pathlib import Path

from google.protobuf.message import Message

from agent.formats.nri import MessageKind, MessageReader, MuxConnection, WireMessage
from agent.proto import nri_v1alpha1_pb2 as nri
from agent.proto import ttrpc_pb2 as ttrpc


class FakeRuntime:
    """Listens at `path`. cut: bytes that go into one frame and one write at most; 0: whole messages."""

    def __init__(self, path: Path, cut: int = 0, name: str = "containerd", nri_version: str = "") -> None:
        self.path = path
        self.cut = cut
        self.name = name
        self.version = "2.1.9"
        self.nri_version = nri_version
        self.events = 0  # what the plugin has subscribed to
        self._streams = itertools.count(1, 2)
        self._listener = socket.socket(socket.AF_UNIX)
        path.unlink(missing_ok=True)  # a runtime leaves its socket behind, and takes the place again
        self._listener.bind(str(path))
        self._listener.listen()
        self._listener.settimeout(20)
        self._plugin: socket.socket | None = None
        self._reader = MessageReader()
        self._waiting: list[WireMessage] = []

    def accept(self) -> ttrpc.Request:
        """Wait for a plugin; its first call."""
        self._plugin, _ = self._listener.accept()
        self._plugin.settimeout(20)
        self._reader, self._waiting = MessageReader(), []
        return ttrpc.Request.FromString(self._next().data)

    def shake_hands(self, *pieces: nri.SynchronizeRequest, timeout_millis: int = 2000) -> nri.RegisterPluginRequest:
        """Take the next plugin as a runtime does, and list the containers. What the plugin said of itself."""
        request = self.accept()
        assert (request.service, request.method) == ("nri.pkg.api.v1alpha1.Runtime", "RegisterPlugin")
        self.send(WireMessage(MuxConnection.PLUGIN_CALLS, 1, MessageKind.ANSWER, b""))
        configure = nri.ConfigureRequest(
            runtime_name=self.name,
            runtime_version=self.version,
            request_timeout=timeout_millis,
            NRI_version=self.nri_version,
        )
        self.events = nri.ConfigureResponse.FromString(self.call("Configure", configure).payload).events
        for piece in pieces or (nri.SynchronizeRequest(),):
            answer = nri.SynchronizeResponse.FromString(self.call("Synchronize", piece).payload)
            assert answer.more == piece.more
        return nri.RegisterPluginRequest.FromString(request.payload)

    def call(self, method: str, payload: Message | bytes) -> ttrpc.Response:
        """Call the plugin and wait for its answer."""
        data = payload if isinstance(payload, bytes) else payload.SerializeToString()
        request = ttrpc.Request(service="nri.pkg.api.v1alpha1.Plugin", method=method, payload=data)
        stream = next(self._streams)
        self.send(WireMessage(MuxConnection.RUNTIME_CALLS, stream, MessageKind.REQUEST, request.SerializeToString()))
        answer = self._next()
        assert (answer.connection, answer.stream, answer.kind) == (
            MuxConnection.RUNTIME_CALLS,
            stream,
            MessageKind.ANSWER,
        )
        return ttrpc.Response.FromString(answer.data)

    def send(self, message: WireMessage) -> None:
        """One message, cut into frames and writes as the test wants it."""
        whole = struct.pack(">IIBB", len(message.data), message.stream, message.kind, 0) + message.data
        size = self.cut or len(whole)
        frames = b"".join(
            struct.pack(">II", message.connection, len(whole[at : at + size])) + whole[at : at + size]
            for at in range(0, len(whole), size)
        )
        self.send_bytes(frames)

    def send_bytes(self, data: bytes) -> None:
        """Bytes as they are, in writes of `cut` bytes."""
        assert self._plugin is not None
        size = self.cut or max(len(data), 1)
        for at in range(0, len(data), size):
            self._plugin.sendall(data[at : at + size])

    def hang_up(self) -> None:
        """Close the connection, as a runtime does with a plugin that is late."""
        if self._plugin is not None:
            self._plugin.close()
        self._plugin = None

    def plugin_has_gone(self) -> bool:
        """Whether the plugin closes the connection; waits for it."""
        assert self._plugin is not None
        with contextlib.suppress(ConnectionResetError):
            return self._plugin.recv(1) == b""
        return True

    def close(self) -> None:
        """The runtime ends; its socket file stays."""
        self.hang_up()
        self._listener.close()

    def _next(self) -> WireMessage:
        assert self._plugin is not None
        while not self._waiting:
            data = self._plugin.recv(1 << 16)
            assert data, "the plugin has closed the connection"
            self._waiting += self._reader.feed(data)
        return self._waiting.pop(0)
