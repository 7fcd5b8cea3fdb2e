"""What a lint finds in a manifest."""

from dataclasses import dataclass
from enum import StrEnum


class LintSeverity(StrEnum):
    """The severity of a lint finding.

    ERROR: the pod is rejected.
    WARNING: the pod runs, but almost certainly not as intended.
    NOTE: the pod runs; the finding is informational.
    """

    ERROR = "error"
    WARNING = "warning"
    NOTE = "note"


@dataclass(frozen=True, slots=True)
class LintFinding:
    """One lint finding in a pod manifest.

    rule: the stable name of the lint rule, for filters and documentation.
    advice: the suggested fix.
    """

    rule: str
    severity: LintSeverity
    path: str
    message: str
    advice: str

    def __str__(self) -> str:
        return f"{self.severity}: {self.path}: {self.message} [{self.rule}]"
