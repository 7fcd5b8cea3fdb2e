"""A fake NRI runtime that can be slow, stop responding, split frames at any point, and disconnect."""

import contextlib
import itertools
import socket
import struct
from pathlib import Path

from google.protobuf.message import Message

from pinfold.enforcement.formats.nri import MessageKind, MessageReader, MuxConnection, WireMessage
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.proto import ttrpc_pb2 as ttrpc
from tests.harness.delays import delay


class FakeRuntime:
    """A fake NRI runtime that listens at `path`.

    cut: the maximum bytes per frame and per write; 0 to send whole messages.
    """

    def __init__(
        self, path: Path, cut: int = 0, name: str = "containerd", nri_version: str = "", *, timeout_seconds: float = 20
    ) -> None:
        self.path = path
        self.cut = cut
        self.name = name
        self.version = "2.1.9"
        self.nri_version = nri_version
        self.events = 0  # what the plugin has subscribed to
        self._streams = itertools.count(1, 2)
        self._listener = socket.socket(socket.AF_UNIX)
        path.unlink(missing_ok=True)  # a runtime leaves its socket behind, and replaces it when it restarts
        self._listener.bind(str(path))
        self._listener.listen()
        self._listener.settimeout(timeout_seconds)
        self._plugin: socket.socket | None = None
        self._reader = MessageReader()
        self._waiting: list[WireMessage] = []

    def accept(self) -> ttrpc.Request:
        """Wait for a plugin to connect, and return its first request."""
        delay()
        self._plugin, _ = self._listener.accept()
        self._plugin.settimeout(self._listener.gettimeout())
        self._reader, self._waiting = MessageReader(), []
        return ttrpc.Request.FromString(self._next().data)

    def shake_hands(self, *pieces: nri.SynchronizeRequest, timeout_millis: int = 2000) -> nri.RegisterPluginRequest:
        """Accept and configure a plugin, and send the container list. Return the plugin's registration request."""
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
        """Call the plugin and return its response."""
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
        """Send one message, split into frames and writes according to `cut`."""
        whole = struct.pack(">IIBB", len(message.data), message.stream, message.kind, 0) + message.data
        size = self.cut or len(whole)
        frames = b"".join(
            struct.pack(">II", message.connection, len(whole[at : at + size])) + whole[at : at + size]
            for at in range(0, len(whole), size)
        )
        self.send_bytes(frames)

    def send_bytes(self, data: bytes) -> None:
        """Send raw bytes in writes of `cut` bytes."""
        assert self._plugin is not None
        delay()
        size = self.cut or max(len(data), 1)
        for at in range(0, len(data), size):
            self._plugin.sendall(data[at : at + size])

    def hang_up(self) -> None:
        """Close the connection, as a runtime does when a plugin times out."""
        if self._plugin is not None:
            delay()
            self._plugin.close()
        self._plugin = None

    def plugin_has_gone(self) -> bool:
        """Wait for the plugin to close the connection, and return whether it did."""
        assert self._plugin is not None
        with contextlib.suppress(ConnectionResetError):
            return self._plugin.recv(1) == b""
        return True

    def close(self) -> None:
        """Stop the runtime, leaving its socket file."""
        self.hang_up()
        self._listener.close()

    def _next(self) -> WireMessage:
        assert self._plugin is not None
        while not self._waiting:
            data = self._plugin.recv(1 << 16)
            assert data, "the plugin has closed the connection"
            self._waiting += self._reader.feed(data)
        return self._waiting.pop(0)
