"""A blocking D-Bus connection on which every step ends at a deadline. `client` makes its calls through it."""

import os
import socket
import struct
from collections.abc import Callable
from pathlib import Path

from jeepney import DBusAddress, HeaderFields, Message, MessageType, new_method_call
from jeepney.auth import BEGIN, Authenticator
from jeepney.low_level import calc_msg_size

MAX_ANSWER = 1 << 20  # bytes read for one call, including interleaved signals
_FIXED_HEADER_BYTES = 16  # they contain the type and the size of a message
_TYPE_OFFSET = 1
_DAEMON = DBusAddress("/org/freedesktop/DBus", "org.freedesktop.DBus", "org.freedesktop.DBus")


class Connection:
    """A connection for one thread. After an error, it can only be closed.

    clock: returns the monotonic seconds in which deadlines are given.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
        self._unread = bytearray()
        self._serial = 0

    def connect(self, path: Path, deadline: float, *, is_daemon: bool) -> None:
        """Connect and authenticate. Raises OSError or AuthenticationError.

        is_daemon: the peer is a D-Bus daemon, which requires Hello first.
        """
        self._set_deadline(deadline)
        self._socket.connect(os.fspath(path))
        self._authenticate(deadline)
        if is_daemon:
            self.call(new_method_call(_DAEMON, "Hello"), deadline)

    def call(self, message: Message, deadline: float) -> Message:
        """Send a method call and return its reply. Raises OSError."""
        self._serial += 1
        self._send(message.serialise(serial=self._serial), deadline)
        read = 0
        while read < MAX_ANSWER:
            if (reply := self._take_reply()) is not None:
                return reply
            read += self._receive(deadline)
        raise ConnectionError(f"no reply in the first {MAX_ANSWER} bytes")

    def close(self) -> None:
        self._socket.close()

    def _authenticate(self, deadline: float) -> None:
        """Authenticate. Bytes that follow the handshake, such as systemd's first signals, stay unread.

        The BEGIN command is sent together with the AUTH command, as sd-bus does. If BEGIN were sent just before the first
        message, systemd could read both at once and drop the message.
        """
        dialogue = Authenticator()
        self._send(b"".join((dialogue.data_to_send() or b"", BEGIN)), deadline)
        while not dialogue.authenticated:
            self._receive(deadline)
            while not dialogue.authenticated and b"\r\n" in self._unread:
                line, _, self._unread = self._unread.partition(b"\r\n")
                dialogue.feed(bytes(line) + b"\r\n")
            if len(self._unread) > MAX_ANSWER:
                raise ConnectionError(f"no authentication reply in the first {len(self._unread)} bytes")

    def _take_reply(self) -> Message | None:
        """Discard messages up to the reply to the last call, and return that if it has arrived. Raises ConnectionError."""
        try:
            while (data := self._take_message()) is not None:
                if data[_TYPE_OFFSET] == MessageType.signal.value:
                    continue  # systemd's signals are many and large, so they are not parsed
                message = Message.from_buffer(data)
                if message.header.fields.get(HeaderFields.reply_serial) == self._serial:
                    return message
        # the errors that jeepney raises for invalid data
        except (LookupError, ValueError, TypeError, struct.error) as error:
            raise ConnectionError(f"invalid D-Bus reply: {error!r}") from error
        return None

    def _take_message(self) -> bytes | None:
        """Remove and return the first unread message, if it is complete."""
        if len(self._unread) < _FIXED_HEADER_BYTES:
            return None
        size = calc_msg_size(self._unread)
        if len(self._unread) < size:
            return None
        data = bytes(self._unread[:size])
        del self._unread[:size]
        return data

    def _send(self, data: bytes, deadline: float) -> None:
        self._set_deadline(deadline)
        self._socket.sendall(data, socket.MSG_NOSIGNAL)

    def _receive(self, deadline: float) -> int:
        """Wait for more data, and return its size in bytes."""
        self._set_deadline(deadline)
        data = self._socket.recv(1 << 16)
        if not data:
            raise ConnectionResetError("the connection was closed")
        self._unread += data
        return len(data)

    def _set_deadline(self, deadline: float) -> None:
        left = deadline - self._clock()
        if left <= 0:
            raise TimeoutError
        self._socket.settimeout(left)
