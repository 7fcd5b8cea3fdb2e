"""Kubernetes quantities (apimachinery resource.Quantity) as exact numbers: "500m" CPUs, "1.5Gi" bytes.

Amounts are fractions, never floats. As in Go, an amount finer than nano is rounded away from zero ("0.9n" is "1n"),
and an amount with a binary suffix is capped at 2^63-1 ("8Ei" loses one byte). Unlike in Go, whose int64 accessors
overflow, extremely large amounts are rejected.
"""

import re
from dataclasses import dataclass, field
from enum import StrEnum
from fractions import Fraction
from functools import lru_cache
from math import isfinite
from unicodedata import normalize

from pinfold.errors import BadInputError

MAX_TEXT = 128  # characters; the longest sensible spelling has about 40
MAX_WHOLE_DIGITS = 36  # twice the digits of an int64, so that sums of capped amounts still print and parse
MAX_BINARY = 2**63 - 1  # Go's cap for amounts with a binary suffix

_NANO_DIGITS = 9
_SCALES = ("n", "u", "m", "", "k", "M", "G", "T", "P", "E")  # 10^-9, 10^-6, ... 10^18
_DECIMAL = frozendict({suffix: 3 * index - _NANO_DIGITS for index, suffix in enumerate(_SCALES)})
_BINARY = frozendict({suffix: 10 * (index + 1) for index, suffix in enumerate(("Ki", "Mi", "Gi", "Ti", "Pi", "Ei"))})
_BINARY_SUFFIXES = ("", *_BINARY)
_TEXT = re.compile(r"([+-]?)([0-9]*)(?:\.([0-9]*))?([eE][+-]?[0-9]+|[numkMGTPE]|[KMGTPE]i|)")
_LONG_INTEGER = re.compile(r"-?[1-9][0-9]{60,}(e-?[0-9]|e[0-9]+|[numkMGTPE]|)")  # as the API server writes it


# common informal spellings: 4GB, 512 mb, "2,5", 1 GiB, 2 cores
_INFORMAL = re.compile(r"([0-9]+(?:[.,][0-9]{1,2})?) ?(?:([kmgtp]?)(i?)(b?)|cores?|cpus?)", re.IGNORECASE)


def _suggest_spelling(value: object) -> str:
    """Suggest the correct spelling of an invalid quantity, or return "" if the intent is unclear."""
    if not isinstance(value, str) or len(value) > MAX_TEXT:
        return ""
    found = _INFORMAL.fullmatch(normalize("NFKC", value).strip(" “”„‘’‚'\""))
    if found is None:
        return ""
    number, letter, binary, byte = (part or "" for part in found.groups())
    number, letter = number.replace(",", "."), letter.upper()
    if not letter:
        return "" if binary else f"write {number}"
    one = f"{number}{letter}i"
    two = f"{number}{letter if letter != 'K' else 'k'}"
    if binary:
        return f"write {one}"
    return f"{found[2]}{found[4]} is not a valid suffix; write {two} or {one}" if byte else f"write {two} or {one}"


class QuantityError(BadInputError):
    """A quantity that is malformed or too large."""

    hint = "write a number with an optional suffix: 2, 500m, 1.5, 128Mi, 2Gi, 1e9"

    def __init__(self, value: object, why: str = "not a number with an optional suffix") -> None:
        text = repr(value)
        why = _suggest_spelling(value) or why
        super().__init__(f"invalid quantity {text if len(text) <= 50 else text[:50] + '...'}: {why}")


class QuantityTooLargeError(QuantityError):
    """A well-formed quantity with too many digits before the decimal point."""

    def __init__(self, value: object, *, is_negative: bool) -> None:
        super().__init__(value, f"more than {MAX_WHOLE_DIGITS} digits before the decimal point")
        self.is_negative = is_negative


class QuantityFormat(StrEnum):
    """The notation in which a quantity is printed. The notation does not affect the value: 1Ki equals 1024."""

    DECIMAL_SI = "DecimalSI"  # 12M
    BINARY_SI = "BinarySI"  # 12Mi
    DECIMAL_EXPONENT = "DecimalExponent"  # 12e6


@dataclass(frozen=True, slots=True, order=True)
class Quantity:
    """An exact amount in base units: CPUs for cpu, bytes for memory and hugepages.

    `str` returns the canonical Kubernetes form: an integer with the largest suffix that loses no precision.
    A zero quantity is false in a boolean context.
    """

    number: Fraction
    format: QuantityFormat = field(default=QuantityFormat.DECIMAL_SI, compare=False)

    @staticmethod
    def parse(text: object) -> Quantity:
        """Parse a quantity from a str, int or float, as the API server does. Numbers are converted to text first.

        Raises QuantityError if there are no digits, the suffix is unknown, or there are more than MAX_WHOLE_DIGITS digits
        before the decimal point.
        """
        if isinstance(text, str):
            return _parse_quantity(text)
        if isinstance(text, bool) or not isinstance(text, int | float):
            raise QuantityError(text)
        if isinstance(text, int) and text.bit_length() > 4 * MAX_TEXT:  # str() of a longer one is slow, or fails
            raise QuantityTooLargeError("an extremely large integer", is_negative=text < 0)
        if isinstance(text, float) and not isfinite(text):
            raise QuantityError(text)
        # repr gives the shortest spelling, which is what the file had: 0.1, not 0.1000000000000000055
        return _parse_quantity(repr(text))

    @staticmethod
    def of(number: int | Fraction, format: QuantityFormat = QuantityFormat.DECIMAL_SI) -> Quantity:
        """Return the quantity for this number of base units, with the given print format."""
        return Quantity(Fraction(number), format)

    def value(self) -> int:
        """Return the amount in whole units, rounded away from zero."""
        return _divide_rounding_away_from_zero(self.number.numerator, self.number.denominator)

    def milli_value(self) -> int:
        """Return the amount in thousandths, rounded away from zero."""
        return _divide_rounding_away_from_zero(self.number.numerator * 1000, self.number.denominator)

    @property
    def is_whole(self) -> bool:
        """Whether the quantity is a whole number of units: true for "2000m", false for "1001m"."""
        return self.number.denominator == 1

    @property
    def is_positive(self) -> bool:
        """Whether the quantity is above zero. This is several times faster than comparing the fraction."""
        return self.number.numerator > 0

    def __bool__(self) -> bool:
        return self.number.numerator != 0

    def __add__(self, other: Quantity) -> Quantity:
        return Quantity(self.number + other.number, self.format if self else other.format)

    def __sub__(self, other: Quantity) -> Quantity:
        return Quantity(self.number - other.number, self.format if self else other.format)

    def __str__(self) -> str:
        # As in Go, a small amount has no binary suffix: 512 is "512", not "0.5Ki". Unlike in Go, a sum above the cap
        # has none either, because it would be parsed back as the cap.
        if (
            self.format is QuantityFormat.BINARY_SI
            and self.is_whole
            and 1024 <= abs(self.number.numerator) <= MAX_BINARY
        ):
            return _format_binary_si(self.number.numerator)
        return _format_decimal(self.number, self.format is QuantityFormat.DECIMAL_EXPONENT)


ZERO = Quantity(Fraction(0))


def _divide_rounding_away_from_zero(numerator: int, denominator: int) -> int:
    return -(-numerator // denominator) if numerator >= 0 else numerator // denominator


@lru_cache(maxsize=4096)  # a few spellings recur constantly; their length is limited, so the cache size is too
def _parse_quantity(text: str) -> Quantity:
    match = _TEXT.fullmatch(text.strip()) if len(text) <= MAX_TEXT else None
    if len(text) > MAX_TEXT and _LONG_INTEGER.fullmatch(text):
        raise QuantityTooLargeError(text, is_negative=text.startswith("-"))
    if match is None or not (match[2] or match[3]):
        raise QuantityError(text)
    sign, whole, fraction, suffix = match[1], match[2], match[3] or "", match[4]
    mantissa = int(whole + fraction)
    number, format = _apply_suffix(text, mantissa, len(fraction), suffix)
    return Quantity(-number if sign == "-" else number, format)


def _apply_suffix(text: str, mantissa: int, decimal_places: int, suffix: str) -> tuple[Fraction, QuantityFormat]:
    """Return the value and format of a quantity, given its digits and its suffix.

    The value is rounded and capped as in Go's resource.Quantity.

    mantissa: the digits without the decimal point, such as 15 for "1.5Gi".
    decimal_places: the number of digits after the decimal point.
    """
    if suffix in _BINARY:
        number = min(_round_up_to_nano(mantissa << _BINARY[suffix], -decimal_places), Fraction(MAX_BINARY))
        return number, QuantityFormat.BINARY_SI
    exponent = _DECIMAL[suffix] if suffix in _DECIMAL else int(suffix[1:])
    format = QuantityFormat.DECIMAL_SI if suffix in _DECIMAL else QuantityFormat.DECIMAL_EXPONENT
    exponent -= decimal_places
    if mantissa and len(str(mantissa)) + exponent > MAX_WHOLE_DIGITS:
        raise QuantityTooLargeError(text, is_negative=text.strip().startswith("-"))
    return _round_up_to_nano(mantissa, exponent), format


def _round_up_to_nano(mantissa: int, exponent: int) -> Fraction:
    """Return `mantissa` * 10^`exponent`, rounded up to nine decimal places. `mantissa` must not be negative.

    The function stays fast even for a very large negative exponent, because it never computes that power of ten.
    """
    if not mantissa:
        return Fraction(0)
    if exponent >= 0:
        return Fraction(mantissa * 10**exponent)
    if exponent >= -_NANO_DIGITS:
        return Fraction(mantissa, 10**-exponent)
    # dividing by more digits than the mantissa has also rounds up to 1n
    below_nano = min(-exponent - _NANO_DIGITS, len(str(mantissa)))
    return Fraction(-(-mantissa // 10**below_nano), 10**_NANO_DIGITS)


def _format_binary_si(number: int) -> str:
    index = 0
    while number % 1024 == 0 and index < len(_BINARY):
        number //= 1024
        index += 1
    return f"{number}{_BINARY_SUFFIXES[index]}"


def _format_decimal(number: Fraction, as_exponent: bool) -> str:
    mantissa = _divide_rounding_away_from_zero(number.numerator * 10**_NANO_DIGITS, number.denominator)
    exponent = -_NANO_DIGITS
    if not mantissa:
        return "0"
    while mantissa % 1000 == 0:
        mantissa //= 1000
        exponent += 3
    if not as_exponent and exponent <= _DECIMAL["E"]:
        return f"{mantissa}{_SCALES[(exponent + _NANO_DIGITS) // 3]}"
    return f"{mantissa}e{exponent}" if exponent else str(mantissa)
