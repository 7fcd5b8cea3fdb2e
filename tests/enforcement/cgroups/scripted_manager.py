"""A fake systemd that speaks D-Bus on a socket with scripted replies. tests/systemd and tests/node_vm use the real one."""

import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jeepney import DBusAddress, HeaderFields, Message, Parser, new_error, new_method_return, new_signal

from tests.harness.delays import delay

Answer = tuple[str, tuple[Any, ...]]  # D-Bus signature and body


class RefusalError(Exception):
    """A D-Bus error; its arguments are the error's name and its text."""


Act = Callable[[str, tuple[Any, ...]], Answer]


def nothing(member: str, body: tuple[Any, ...]) -> Answer:
    """Reply as a healthy manager would: return its own properties, and accept other calls without acting."""
    if member == "Get":
        return "v", ({"Version": ("s", "252 (252.30-1~deb12u2)"), "ControlGroup": ("s", "")}[body[1]],)
    if member == "StartTransientUnit":
        return "o", ("/org/freedesktop/systemd1/job/1",)
    return "", ()


def describe_unit(name: str, state: str, load_state: str = "loaded") -> dict[str, tuple[str, Any]]:
    """Return the properties of a unit that has no dependencies, with their signatures."""
    texts = {"Id": name, "ActiveState": state, "SubState": "", "LoadState": load_state, "UnitFileState": "static"}
    texts |= {"Type": "simple", "SuccessAction": "none", "FailureAction": "none"}
    flags = ("Transient", "RefuseManualStop", "StopWhenUnneeded", "Accept")
    lists = dict.fromkeys(("RequiredBy", "BoundBy", "ConsistsOf"), ("as", []))
    return {key: ("s", text) for key, text in texts.items()} | dict.fromkeys(flags, ("b", False)) | lists


@dataclass
class ScriptedManager:
    """A fake systemd manager.

    act: returns the reply to a call, or raises RefusalError.
    mute: accept calls but never reply.
    hang_up: close the connection instead of replying.
    drops: how many of the next calls to treat like that, as systemd does when it re-executes.
    noise: the signals to send before every reply; one also follows the authentication.
    garbage: bytes to send instead of a reply.
    connections: the number of connections so far.
    """

    root: Path
    act: Act = nothing
    mute: bool = False
    hang_up: bool = False
    drops: int = 0
    noise: int = 0
    garbage: bytes = b""
    calls: list[tuple[str, tuple[Any, ...]]] = field(default_factory=list)
    connections: int = 0
    path: str = ""  # the object of the last call

    @contextmanager
    def listening(self, name: str = "run/systemd/private") -> Iterator[None]:
        """Listen on one of the sockets that `pinfold.enforcement.cgroups.systemd.client` uses."""
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(str(path))
            server.listen()
            thread = threading.Thread(target=self._accept, args=(server,), daemon=True)
            thread.start()
            try:
                yield
            finally:
                server.shutdown(socket.SHUT_RDWR)
                thread.join(10)
                path.unlink()

    def _accept(self, server: socket.socket) -> None:
        while True:
            try:
                peer, _ = server.accept()
            except OSError:
                return
            self.connections += 1
            self._serve(peer)

    def _serve(self, peer: socket.socket) -> None:
        with peer, suppress(OSError):
            self._talk(peer)

    def _talk(self, peer: socket.socket) -> None:
        data = b""
        while not data.endswith(b"BEGIN\r\n"):
            if not (more := peer.recv(4096)):
                return
            data += more
        assert data.startswith(b"\0AUTH EXTERNAL "), data
        peer.sendall(b"OK 0123456789abcdef\r\n" + (self._signal() if self.noise else b""))
        parser = Parser()
        while data := peer.recv(4096):
            for message in parser.feed(data):
                self.path = message.header.fields[HeaderFields.path]
                self.calls.append((message.header.fields[HeaderFields.member], message.body))
                if self.hang_up or self.drops:
                    self.drops = max(self.drops - 1, 0)
                    return
                self._answer(peer, message)

    def _signal(self) -> bytes:
        manager = DBusAddress("/org/freedesktop/systemd1", interface="org.freedesktop.systemd1.Manager")
        return bytes(new_signal(manager, "UnitNew", "so", ("a.scope", "/a")).serialise(serial=9))

    def _answer(self, peer: socket.socket, message: Message) -> None:
        member = message.header.fields[HeaderFields.member]
        if self.garbage:
            peer.sendall(self.garbage)
            return
        if self.noise:
            peer.sendall(self._signal() * self.noise)
        if self.mute:
            return
        try:
            signature, body = ("s", (":1.7",)) if member == "Hello" else self.act(member, message.body)
            reply = new_method_return(message, signature or None, body)
        except RefusalError as refusal:
            reply = new_error(message, refusal.args[0], "s", (refusal.args[1],))
        delay()
        peer.sendall(reply.serialise(serial=10))
