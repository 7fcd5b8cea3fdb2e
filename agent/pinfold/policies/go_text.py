"""Go-compatible parsing and formatting, so that values and messages match the kubelet's."""

import re
import struct
from collections.abc import Mapping

_TRUE = frozenset({"1", "t", "T", "TRUE", "true", "True"})
_FALSE = frozenset({"0", "f", "F", "FALSE", "false", "False"})
_MAX_FLOAT32 = 3.4028234663852886e38
_DECIMAL = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?", re.ASCII)


def parse_bool(text: str) -> bool:
    """Parse a boolean like Go's strconv.ParseBool. Raises ValueError with Go's message."""
    if text in _TRUE:
        return True
    if text in _FALSE:
        return False
    raise ValueError(f"strconv.ParseBool: parsing {quote(text)}: invalid syntax")


def percentage(text: str) -> float:
    """Parse a percentage such as "10%" into a fraction. Raises ValueError if the text is invalid.

    The result has float32 precision, to match how the kubelet parses eviction thresholds.
    """
    digits = text.rstrip("%")
    if not _DECIMAL.fullmatch(digits):
        raise ValueError(f"strconv.ParseFloat: parsing {quote(digits)}: invalid syntax")
    number = float(digits)
    if abs(number) > _MAX_FLOAT32:
        raise ValueError(f"strconv.ParseFloat: parsing {quote(digits)}: value out of range")
    return _round_to_float32(_round_to_float32(number) / 100)


def _round_to_float32(number: float) -> float:
    value: float = struct.unpack("f", struct.pack("f", number))[0]
    return value


def quote(text: str) -> str:
    """Quote an option name or value like Go's %q."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


def print_map(values: Mapping[str, str]) -> str:
    """Format a mapping like Go's %v for a map[string]string, with sorted keys."""
    return "map[" + " ".join(f"{key}:{values[key]}" for key in sorted(values)) + "]"


def print_bytes(amount: int) -> str:
    """Format a byte count like a binary resource.Quantity: 536870912 becomes "512Mi"."""
    for suffix in ("", "Ki", "Mi", "Gi", "Ti", "Pi"):
        if amount == 0 or amount % 1024:
            return f"{amount}{suffix}"
        amount //= 1024
    return f"{amount}Ei"
