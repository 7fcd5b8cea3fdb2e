"""A minimal model of Go types, used to decode checkpoints like encoding/json and to hash them like the kubelet.

Go values map to Python values as follows: string to str, integer to int, slice to list, map to dict, pointer to its
target, nil to None, struct to a dict keyed by JSON name, and CPU set to its string form.

The kubelet's checksum is 32-bit FNV-1a over a dump of the Go value, including type names. The dump is the output of
spew (davecgh/go-spew v1, format.go, "%#v" with sorted keys). Every field is preceded by its type, but map and slice
items are not. A pointer in a map is `<*>`, and nil is `<nil>`. If the last value of a map is a nil pointer, spew
omits the type of the next value, which affects the checksum too.
"""

import re
from dataclasses import dataclass
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.cpuset import MAX_CPUS, CPUSet


@dataclass(frozen=True, slots=True)
class GoString:
    """A Go string type."""

    name: str = "string"  # as printed by Go's reflect package


@dataclass(frozen=True, slots=True)
class GoInteger:
    """A 64-bit Go integer type."""

    name: str
    signed: bool

    @property
    def range(self) -> range:
        """The range of values that this type can represent."""
        return range(-(1 << 63), 1 << 63) if self.signed else range(1 << 64)


@dataclass(frozen=True, slots=True)
class GoSlice:
    """A Go slice type."""

    name: str
    item: GoType


@dataclass(frozen=True, slots=True)
class GoMap:
    """A Go map type with string keys, or with int keys if `int_keys` is set."""

    name: str
    value: GoType
    int_keys: bool = False


@dataclass(frozen=True, slots=True)
class GoPointer:
    """A Go pointer used as a map value, the only kind of pointer in kubelet checkpoints."""

    target: GoStruct


@dataclass(frozen=True, slots=True)
class GoCPUSet:
    """The Go type k8s.io/utils/cpuset.CPUSet. It is a string in JSON, but is checksummed as a set of ints."""

    name: str = "cpuset.CPUSet"


@dataclass(frozen=True, slots=True)
class GoField:
    """A field of a Go struct."""

    name: str
    json: str
    type: GoType
    omit_empty: bool = False  # the JSON tag's omitempty


@dataclass(frozen=True, slots=True)
class GoStruct:
    """A Go struct type. Its fields are encoded and checksummed in declaration order, as listed in `fields`."""

    name: str
    fields: tuple[GoField, ...]


type GoType = GoString | GoInteger | GoSlice | GoMap | GoPointer | GoCPUSet | GoStruct
type GoFields = dict[str, Any]  # a struct's value, keyed by JSON name; its GoStruct gives the value types

STRING = GoString()
INT = GoInteger("int", signed=True)
UINT64 = GoInteger("uint64", signed=False)
CHECKSUM = GoInteger("checksum.Checksum", signed=False)


def zero(kind: GoType) -> Any:
    """Return Go's zero value for this type."""
    match kind:
        case GoString() | GoCPUSet():
            return ""
        case GoInteger():
            return 0
        case GoStruct():
            return {field.json: zero(field.type) for field in kind.fields}
        case _:
            return None


_RANGE = re.compile(r"\+?([0-9]{1,30})(?:-\+?([0-9]{1,30}))?", re.ASCII)
_MAX_INT = (1 << 63) - 1


class GoCPUSetError(BadInputError):
    """A CPU set that the kubelet cannot parse, or that contains an out-of-range CPU ID."""

    def __init__(self, text: str, reason: str) -> None:
        super().__init__(f"CPU set {text[:80]!r}: {reason}")


def parse_ranges(text: str) -> list[tuple[int, int]]:
    """Parse a CPU set into inclusive ranges, as k8s.io/utils/cpuset does.

    Ranges may be in any order, spaces are invalid, and "+7" and "007" are accepted.
    Raises GoCPUSetError if the kubelet could not parse the text.
    """
    ranges: list[tuple[int, int]] = []
    for part in text.split(",") if text else ():
        match = _RANGE.fullmatch(part)
        low, high = (int(match[1]), int(match[2] or match[1])) if match else (1, 0)
        if not low <= high <= _MAX_INT:
            raise GoCPUSetError(text, f"{part[:30]!r} is neither a number nor an ascending range")
        ranges.append((low, high))
    return ranges


def parse_cpuset(text: str) -> CPUSet:
    """Parse a kubelet CPU set string. Raises GoCPUSetError if it is invalid or has an ID of MAX_CPUS or more."""
    mask = 0
    for low, high in parse_ranges(text):
        if high >= MAX_CPUS:
            raise GoCPUSetError(text, f"CPU {high} exceeds {MAX_CPUS - 1}, the largest CPU ID that Linux supports")
        mask |= (1 << high + 1) - (1 << low)
    return CPUSet(mask)


_OFFSET, _PRIME, _MASK = 0x811C9DC5, 0x01000193, 0xFFFFFFFF  # FNV-1a, 32 bits


def fnv1a(text: str) -> int:
    """Return the 32-bit FNV-1a hash of the text's UTF-8 bytes."""
    state = _OFFSET
    for byte in text.encode("utf-8"):
        state = (state ^ byte) * _PRIME & _MASK
    return state


def string_checksum(text: str) -> int:
    """Return the kubelet's checksum of a Go string: the hash of `(string)` followed by the text."""
    return fnv1a(f"(string){text}")


def dump(kind: GoStruct, value: GoFields) -> str:
    """Format a pointer to this struct as the go-spew library does, but without the leading type name.

    Raises GoCPUSetError if a pod's CPU set is invalid.
    """
    return _GoValueDumper().dump_struct(kind, value)


def checksum(type_name: str, dumped: str) -> int:
    """Return the kubelet's checksum of a Go struct pointer, given the struct's type name and the output of `dump`."""
    return fnv1a(f"(*{type_name}){dumped}")


class _GoValueDumper:
    def __init__(self) -> None:
        self._parts: list[str] = []
        self._type_known = True  # the caller writes the top-level type name

    def dump_struct(self, go_type: GoStruct, value: GoFields) -> str:
        self._write_value(go_type, value)
        return "".join(self._parts)

    def _write_value(self, go_type: GoType, value: Any) -> None:
        write = self._parts.append
        if isinstance(go_type, GoPointer):
            if value is None:
                write("<nil>")  # like spew, this omits the type of the next value
                return
            write("<*>")
            self._type_known = True
            self._write_value(go_type.target, value)
            return
        if not self._type_known:
            write(f"({go_type.name})")
        self._type_known = False
        match go_type:
            case GoString() | GoInteger():
                write(str(value))
            case GoCPUSet():
                ids = " ".join(f"{cpu}:{{}}" for cpu in parse_cpuset(value))
                write(f"{{elems:(map[int]struct {{}})map[{ids}]}}")
            case GoStruct():
                self._write_struct(go_type, value)
            case GoSlice() | GoMap() if value is None:
                write("<nil>")
            case GoSlice():
                self._write_slice(go_type, value)
            case GoMap():
                self._write_map(go_type, value)

    def _write_struct(self, go_type: GoStruct, value: GoFields) -> None:
        before = "{"
        for field in go_type.fields:
            self._parts.append(f"{before}{field.name}:")
            self._write_value(field.type, value[field.json])
            before = " "
        self._parts.append("}")

    def _write_slice(self, go_type: GoSlice, value: list[Any]) -> None:
        self._parts.append("[")
        for index, item in enumerate(value):
            if index:
                self._parts.append(" ")
            self._type_known = True
            self._write_value(go_type.item, item)
        self._parts.append("]")

    def _write_map(self, go_type: GoMap, value: dict[Any, Any]) -> None:
        self._parts.append("map[")
        for index, key in enumerate(sorted(value)):
            self._parts.append(f" {key}:" if index else f"{key}:")
            self._type_known = True
            self._write_value(go_type.value, value[key])
        self._parts.append("]")
