"""Typed access to decoded JSON and YAML. A value of the wrong type raises an error that includes the field's path.

`get(name)` follows Kubernetes: an absent field equals a null one, and unknown fields are ignored. pinfold's own
files are stricter: `[name]` requires the field, and `only` rejects unknown fields. Paths use the Kubernetes
notation: spec.containers[0].resources.requests[cpu].
"""

from collections.abc import Callable, Iterator, Mapping, Set
from dataclasses import dataclass

from pinfold.errors import BadInputError
from pinfold.model.text.safe_text import visible

_TYPE_NAMES = (
    (bool, "a boolean"),
    (str, "a string"),
    (int, "an integer"),
    (float, "a number"),
    (list, "a list"),
    (dict, "an object"),
)


class FieldError(BadInputError):
    """An invalid field in a document.

    path: the path of the field.
    why: the reason why it is invalid.
    """

    hint = "correct that field"

    def __init__(self, path: str, why: str, *, hint: str | None = None) -> None:
        super().__init__(f"{visible(path)}: {why}" if path else why, hint=hint)
        self.path = path
        self.why = why


# not frozen: a pod needs about a hundred instances, and frozen ones take three times as long to create
@dataclass(slots=True)
class Field:
    """A value in a document, with its field path."""

    value: object
    path: str = ""

    def error(self, why: str, *, hint: str | None = None) -> FieldError:
        """Return a FieldError for this field."""
        return FieldError(self.path, why, hint=hint)

    @property
    def present(self) -> bool:
        """Whether the field is set and not null."""
        return self.value is not None

    def get(self, key: str) -> Field:
        """Return the child field named `key`. If this field is absent, the child is absent too."""
        members = self.value if isinstance(self.value, dict) else self._as_mapping()  # saves a call for most fields
        return Field(members.get(key), f"{self.path}.{key}" if self.path else key)

    def __getitem__(self, key: str) -> Field:
        """Return the required child field named `key`. Raises FieldError if it is absent or null."""
        member = self.get(key)
        if member.value is None:
            raise member.error("is missing")
        return member

    def __contains__(self, key: str) -> bool:
        """Return whether the object has a field named `key`, even if its value is null."""
        return key in self._as_mapping()

    def only(self, known: Set[str]) -> None:
        """Raise FieldError if the object has a field whose name is not in `known`."""
        for name in self._as_mapping():
            if name not in known:
                raise self.get(name).error("is not a field of this schema")

    def entries(self, limit: int | None = None) -> Iterator[tuple[str, Field]]:
        """Yield the key and value of each entry in a map, such as labels.

        Raises FieldError if there are more than `limit` entries.
        """
        members = self._as_mapping()
        if limit is not None and len(members) > limit:
            raise self.error(f"has {len(members)} entries, at most {limit} are allowed")
        for key, value in members.items():
            if not isinstance(key, str):
                raise self.error(f"the key {key!r} is not a string")
            yield key, Field(value, f"{self.path}[{key[:80]}]")

    def elements(self, limit: int | None = None) -> Iterator[Field]:
        """Yield the elements of a list, or nothing if the list is absent.

        Raises FieldError if there are more than `limit` elements.
        """
        if self.value is None:
            return
        if not isinstance(self.value, list | tuple):
            raise self._make_wrong_type_error("a list")
        if limit is not None and len(self.value) > limit:
            raise self.error(f"has {len(self.value)} elements, at most {limit} are allowed")
        for index, value in enumerate(self.value):
            yield Field(value, f"{self.path}[{index}]")

    def text(self, limit: int | None = None) -> str:
        """Return the value as a string of at most `limit` characters, or "" if it is absent."""
        if self.value is None:
            return ""
        if not isinstance(self.value, str):
            quoted = "put the value in quotes" if isinstance(self.value, bool | int | float) else None
            raise self._make_wrong_type_error("a string", quoted)
        if limit is not None and len(self.value) > limit:
            raise self.error(f"has {len(self.value)} characters, at most {limit} are allowed")
        return self.value

    def integer(self) -> int | None:
        """Return the value as a 32-bit integer, or None if it is absent."""
        if self.value is None:
            return None
        if isinstance(self.value, bool) or not isinstance(self.value, int):
            raise self._make_wrong_type_error("an integer")
        if not -(2**31) <= self.value < 2**31:
            raise self.error("is not a 32-bit integer")
        return self.value

    def wide_integer(self) -> int | None:
        """Like `integer`, but accept 64 bits, as a CRD does by default. The result is clamped to 32 bits."""
        if isinstance(self.value, int) and not isinstance(self.value, bool) and -(2**63) <= self.value < 2**63:
            return min(max(self.value, -(2**31)), 2**31 - 1)
        return self.integer()

    def count(self, low: int = 0) -> int:
        """Return the value as an integer. Raises FieldError if it is absent, not an integer, or less than `low`."""
        if isinstance(self.value, bool) or not isinstance(self.value, int) or self.value < low:
            raise self.error(f"must be an integer of {low} or more")
        return self.value

    def number(self) -> float:
        """Return a required integer or floating-point value as a float."""
        if isinstance(self.value, bool) or not isinstance(self.value, int | float):
            raise self._make_wrong_type_error("a number")
        return float(self.value)

    def boolean(self) -> bool | None:
        """Return the value as a boolean, or None if it is absent."""
        if self.value is not None and not isinstance(self.value, bool):
            raise self._make_wrong_type_error("a boolean")
        return self.value

    def mapping[T](self, decode: Callable[[object, str], T]) -> dict[str, T]:
        """Return the value as a dict, calling `decode(value, path)` on each entry."""
        return {key: decode(each.value, each.path) for key, each in self.entries()}

    def decoded[T](self, decode: Callable[[object, str], T]) -> T:
        """Decode this field by calling `decode(value, path)`."""
        return decode(self.value, self.path)

    def _as_mapping(self) -> Mapping[str, object]:
        if self.value is None:
            return {}
        if not isinstance(self.value, dict):
            raise self._make_wrong_type_error("an object")
        return self.value

    def _make_wrong_type_error(self, expected_type: str, hint: str | None = None) -> FieldError:
        found = next((name for kind, name in _TYPE_NAMES if isinstance(self.value, kind)), type(self.value).__name__)
        return self.error(f"must be {expected_type}, not {found if self.present else 'null'}", hint=hint)


def text(value: object, path: str) -> str:
    """Return a required string value. Raises FieldError if it is null or has another type."""
    if value is None:
        raise FieldError(path, "must be a string, not null")
    return Field(value, path).text()


def integer(value: object, path: str, low: int = 0) -> int:
    """Return a required integer value of at least `low`. Raises FieldError otherwise."""
    return Field(value, path).count(low)


def mapping[T](value: object, path: str, decode: Callable[[object, str], T]) -> dict[str, T]:
    """Return a required map, calling `decode(value, path)` on each entry. Raises FieldError if it is invalid."""
    if value is None:
        raise FieldError(path, "must be an object, not null")
    return Field(value, path).mapping(decode)


def numbered[T](value: object, path: str, decode: Callable[[object, str], T]) -> dict[int, T]:
    """Decode a map keyed by NUMA node ID, converting the keys to integers. Raises FieldError if it is invalid."""
    found = mapping(value, path, decode)
    for key in found:
        if not (key.isascii() and key.isdigit() and len(key) <= 6 and str(int(key)) == key):
            raise FieldError(f"{path}[{key}]", "the key must be a NUMA node ID")
    return {int(key): item for key, item in found.items()}
