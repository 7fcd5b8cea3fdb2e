"""Splits a JSON list response into its items as it arrives, so that only one item is in memory at a time."""

import re
from collections.abc import Callable, Generator, Mapping

from pinfold.support.kube.access import AccessError
from pinfold.support.kube.objects import LARGE_BYTES, MAX_OBJECT_BYTES, WRONG_SERVER_HINT, decode_json, room_to_decode
from pinfold.support.parsing.json_text import STRING, repeated

_READ_BYTES = 256 << 10
_MAX_ENVELOPE_BYTES = 64 << 10  # everything except the items
_MAX_DEPTH = 10_000  # as in Go's encoding/json


def _balanced(depth: int) -> bytes:
    """Return a pattern for JSON text that has only whole strings, and whole objects and arrays up to this depth."""
    nested = rb"|[\[{]%s[\]}]" % _balanced(depth - 1) if depth else b""
    return rb'[^"\[\]{}]*+' + repeated(rb'(?:%s%s)[^"\[\]{}]*+' % (STRING, nested))


_BALANCED = re.compile(_balanced(6))  # `_find_end` counts deeper levels itself
_SCALAR = re.compile(rb'%s|[^"\[\]{},:\s]++' % STRING)
_SPACE = re.compile(rb"[ \t\r\n]*+")
_FIRST_KEY_BYTES = len(b'{"metadata":')


class ListReader:
    """A reader for one list response, such as a PodList.

    read: returns up to this many bytes of the response, or b"" at its end.
    kind: the expected kind of the list, such as "PodList".
    """

    def __init__(self, read: Callable[[int], bytes], kind: str, error_prefix: str) -> None:
        self._read = read
        self._kind = kind
        self._where = error_prefix
        self._buffer = bytearray()  # the bytes that have been read but not consumed
        self.envelope: Mapping[str, object] = {}  # the list without its items; set when `items` ends

    def items[T](self, decode: Callable[[bytes], T]) -> Generator[T]:
        """Yield the result of `decode` for the text of each item. The caller must close the generator.

        decode: raises AccessError unless the text is one JSON value. It is also called with guesses.

        Raises AccessError, possibly after the last item, so the caller must not apply any item before the end.
        """
        envelope = bytearray(self._take_one_of(b"{"))
        while not envelope.endswith(b"}"):
            if self._peek() == b"}":
                raise self._not_a_list()
            key = self._take_value()
            envelope += key + self._take_one_of(b":")
            if key == b'"items"' and self._peek() == b"[":
                yield from self._array_elements(decode)
                envelope += b"[]"
            else:
                envelope += self._take_value()
            envelope += self._take_one_of(b",}")
            if len(envelope) > _MAX_ENVELOPE_BYTES:
                raise self._not_a_list()
        found = decode_json(bytes(envelope), self._where) if not self._peek() else {}
        if found.get("kind") != self._kind or found.get("items") not in ([], None):  # Go writes no items as null
            raise self._not_a_list()
        self.envelope = found

    def _array_elements[T](self, decode: Callable[[bytes], T]) -> Generator[T]:
        self._take_one_of(b"[")
        if self._peek() == b"]":
            self._take_one_of(b"]")
            return
        while True:
            if guessed := self._take_guessed_item(decode):
                yield guessed.pop()
            else:
                text = self._take_value()
                with room_to_decode(text):
                    yield decode(text)
            if self._take_one_of(b",]") == b"]":
                return

    def _take_guessed_item[T](self, decode: Callable[[bytes], T]) -> list[T]:
        """Consume and return the next item if it ends where the same first key follows a comma. Otherwise return nothing.

        This is how Go writes a list, and a search is much faster than `_find_end`. A wrong guess is not valid JSON.
        """
        start = b"," + self._buffer[:_FIRST_KEY_BYTES]
        while (
            (end := self._buffer.find(start, 0, LARGE_BYTES)) < 0 and len(self._buffer) < LARGE_BYTES and self._fill()
        ):
            pass
        try:
            found = [decode(bytes(self._buffer[:end]))] if end > 0 else []
        except AccessError:
            return []
        del self._buffer[: max(end, 0)]
        return found

    def _take_value(self) -> bytes:
        end = self._find_end() if self._peek() in (b"{", b"[") else self._find_scalar_end()
        if end > MAX_OBJECT_BYTES:
            raise self._too_large()
        with memoryview(self._buffer) as view:
            text = bytes(view[:end])
        del self._buffer[:end]
        return text

    def _find_end(self) -> int:
        """Return the length of the object or array at the start of the buffer."""
        position, depth = 1, 1
        while depth:
            position = _match_end(_BALANCED, self._buffer, position)
            mark = bytes(self._buffer[position : position + 1])
            if mark in (b"", b'"'):  # the buffer ends here, or within this string
                if not self._fill():
                    raise self._not_json("the response is truncated")
                continue
            position, depth = position + 1, depth + (1 if mark in b"[{" else -1)
            if depth > _MAX_DEPTH:
                raise self._not_json("nested too deeply")
        return position

    def _find_scalar_end(self) -> int:
        while not 0 < (end := _match_end(_SCALAR, self._buffer)) < len(self._buffer):
            if (not end and not self._buffer.startswith(b'"')) or not self._fill():
                raise self._not_json("a value is missing or truncated")
        return end

    def _peek(self) -> bytes:
        """Skip whitespace and return the next byte, or b"" at the end of the response."""
        while True:
            del self._buffer[: _match_end(_SPACE, self._buffer)]
            if self._buffer or not self._fill():
                return bytes(self._buffer[:1])

    def _take_one_of(self, marks: bytes) -> bytes:
        if not (mark := self._peek()) or mark not in marks:
            raise self._not_json(f"expected {' or '.join(map(repr, marks.decode()))}")
        del self._buffer[:1]
        return mark

    def _fill(self) -> bool:
        """Read more of the response, and return whether there was more."""
        if len(self._buffer) > MAX_OBJECT_BYTES:
            raise self._too_large()
        # The reads grow with the buffer, because an incomplete string is scanned again from its start.
        data = self._read(max(_READ_BYTES, min(len(self._buffer), MAX_OBJECT_BYTES - len(self._buffer))))
        self._buffer += data
        return bool(data)

    def _too_large(self) -> AccessError:
        return AccessError(f"{self._where}: an object exceeds {MAX_OBJECT_BYTES} bytes", hint=WRONG_SERVER_HINT)

    def _not_json(self, why: str) -> AccessError:
        return AccessError(f"{self._where}: not JSON: {why}", hint=WRONG_SERVER_HINT)

    def _not_a_list(self) -> AccessError:
        return AccessError(f"{self._where}: not a {self._kind}", hint=WRONG_SERVER_HINT)


def _match_end(pattern: re.Pattern[bytes], text: bytearray, position: int = 0) -> int:
    found = pattern.match(text, position)
    return found.end() if found else position
