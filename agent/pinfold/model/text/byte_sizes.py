"""Formats amounts of memory for people. Tables and pages round them; rejections add the rounded form to the exact one."""

from collections.abc import Sequence

from pinfold.model.text.plurals import format_count

_MIN_ROUNDED = 1 << 20  # smaller byte counts are readable as they are


def format_bytes(count: int) -> str:
    """Format a byte count for display: "62.8 GiB", "2 MiB"."""
    amount, unit = float(count), "B"
    for larger in ("KiB", "MiB", "GiB", "TiB", "PiB"):
        if amount < 1024:
            break
        amount, unit = amount / 1024, larger
    return f"{amount:.0f} {unit}" if amount == int(amount) or amount >= 100 else f"{amount:.1f} {unit}"


def format_compared_bytes(counts: Sequence[int]) -> list[str]:
    """Format byte counts that are shown side by side. If rounding would hide a difference, they are exact."""
    rounded = [format_bytes(count) for count in counts]
    if len(set(rounded)) == len(set(counts)):
        return rounded
    shift, unit = next(
        (shift, unit)
        for shift, unit in ((30, "GiB"), (20, "MiB"), (10, "KiB"), (0, "B"))
        if all(count % (1 << shift) == 0 for count in counts)
    )
    return [f"{count >> shift} {unit}" for count in counts]


def format_size(size_bytes: int) -> str:
    """Format a byte count in the largest unit that divides it exactly."""
    for unit, bits in (("GiB", 30), ("MiB", 20), ("KiB", 10)):
        if size_bytes % (1 << bits) == 0:
            return f"{size_bytes >> bits} {unit}"
    return f"{size_bytes} bytes"


def format_exact_bytes(count: int) -> str:
    """Format a byte count for a message: "25168678912 bytes (23.4 GiB)"."""
    return format_count(count, "byte") + (f" ({format_bytes(count)})" if count >= _MIN_ROUNDED else "")
