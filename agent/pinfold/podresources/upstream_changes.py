"""Recognizes the unchanged parts of a kubelet's PodResources responses without decoding each device.

A kubelet sends one entry for each device, and some plugins advertise tens of thousands. The entries come from Go maps, so
their order differs in every response. The messages defined here leave the entries serialized, so that they can be hashed.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

_Field = descriptor_pb2.FieldDescriptorProto


def _define_message() -> Any:
    """Return a message class whose fields 1 to 5 are lists of bytes. It reads any submessage or string in these fields."""
    fields = [_Field(name=f"f{n}", number=n, type=_Field.TYPE_BYTES, label=_Field.LABEL_REPEATED) for n in range(1, 6)]
    message = descriptor_pb2.DescriptorProto(name="Shallow", field=fields)
    pool = descriptor_pool.DescriptorPool()
    pool.Add(descriptor_pb2.FileDescriptorProto(name="shallow.proto", syntax="proto3", message_type=[message]))
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("Shallow"))


_Shallow = _define_message()


def split_pods(list_response: bytes) -> Sequence[bytes]:
    """Return the serialized pods of a ListPodResourcesResponse. Raises DecodeError."""
    return list(_Shallow.FromString(list_response).f1)


def fingerprint_pod(pod: bytes) -> Hashable:
    """Identify a serialized PodResources by its name and each container's devices and claims. Raises DecodeError."""
    found = _Shallow.FromString(pod)
    containers = ((*each.f1, _hash_unordered(each.f2), *each.f5) for each in map(_Shallow.FromString, found.f3))
    return (*found.f1, *found.f2, *containers)


def fingerprint_allocatable(response: bytes) -> Hashable:
    """Identify a serialized AllocatableResourcesResponse by its devices. Raises DecodeError."""
    return _hash_unordered(_Shallow.FromString(response).f1)


def _hash_unordered(entries: Iterable[bytes]) -> int:
    return sum(map(hash, entries))


class DecodedMessages[T]:
    """Decodes serialized messages, and reuses the results of the previous call for those with the same fingerprint."""

    def __init__(self, fingerprint: Callable[[bytes], Hashable], decode: Callable[[bytes], T]) -> None:
        self._fingerprint = fingerprint
        self._decode = decode
        self._known: dict[Hashable, T] = {}

    def decode(self, messages: Iterable[bytes]) -> list[T]:
        """Return the result for each message. Raises DecodeError."""
        before, keyed = self._known, [(self._fingerprint(each), each) for each in messages]
        self._known = {key: before[key] if key in before else self._decode(each) for key, each in keyed}
        return [self._known[key] for key, _ in keyed]

    def clear(self) -> None:
        """Forget the results."""
        self._known = {}
