"""One row of the results table: a measurement, its comparisons, and its target."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from benchmarks.harness.figure import Figure


@dataclass(frozen=True, slots=True)
class Reference:
    """An alternative implementation, measured in the same run."""

    name: str
    figure: Figure


@dataclass(frozen=True, slots=True)
class Target:
    """A performance target, which is met if the named statistic is at most `limit`."""

    text: str
    statistic: str
    limit: float

    def met(self, figure: Figure) -> bool:
        return figure.at(self.statistic) <= self.limit

    def missed_by(self, figure: Figure) -> float:
        """Return the measured value divided by the limit."""
        return figure.at(self.statistic) / self.limit


@dataclass(frozen=True, slots=True)
class Row:
    """One measurement with its comparisons and target.

    unit: the unit of all its figures.
    compared: the statistic used for the ratio to the reference.
    """

    what: str
    measured: Figure
    unit: str = "ms"
    reference: Reference | None = None
    target: Target | None = None
    compared: str = "least"

    @property
    def met(self) -> bool | None:
        """Whether the target is met; None if there is no target."""
        return None if self.target is None else self.target.met(self.measured)

    @property
    def reference_ratio(self) -> float | None:
        """The reference's value divided by the measured one."""
        return None if self.reference is None else _ratio(self.reference.figure.at(self.compared), self._own)

    @property
    def _own(self) -> float:
        return self.measured.at(self.compared)

    def encode(self) -> dict[str, Any]:
        reference, target = self.reference, self.target
        return {
            "what": self.what,
            "unit": self.unit,
            "measured": self.measured.encode(),
            "compared": self.compared,
            "reference": reference and {"name": reference.name, "figure": reference.figure.encode()},
            "target": target and {"text": target.text, "statistic": target.statistic, "limit": target.limit},
            "met": self.met,
        }

    @classmethod
    def decode(cls, fields: Mapping[str, Any]) -> Self:
        """Decode the output of `encode`."""
        reference, target = fields["reference"], fields["target"]
        return cls(
            fields["what"],
            Figure(**fields["measured"]),
            fields["unit"],
            reference and Reference(reference["name"], Figure(**reference["figure"])),
            target and Target(**target),
            fields["compared"],
        )


def _ratio(other: float, own: float) -> float | None:
    return other / own if own else None
