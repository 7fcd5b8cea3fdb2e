"""Compares a node that has pinfold with its baseline: a node with the static kubelet, or the same host without pinfold."""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

Snapshot = Mapping[str, Mapping[str, str]]  # subject, such as "pod/container" -> setting -> value
ABSENT = "(absent)"
DIFFERENCES = Path(__file__).resolve().parents[2] / "docs/reference/differences.md"


@dataclass(frozen=True)
class Difference:
    step: str
    subject: str
    setting: str
    baseline: str
    pinfold: str

    def __str__(self) -> str:
        values = f"{self.baseline!r} without pinfold, {self.pinfold!r} with pinfold"
        return f"after {self.step}: {self.setting} of {self.subject} is {values}"


@dataclass(frozen=True)
class Allowed:
    """A deliberate difference.

    row: its name in a table of the manual.
    subject, setting: shell patterns.
    when: narrows the difference down, usually by its values.
    """

    row: str
    subject: str
    setting: str
    when: Callable[[Difference], bool] = lambda difference: True

    def covers(self, difference: Difference) -> bool:
        is_named = fnmatchcase(difference.subject, self.subject) and fnmatchcase(difference.setting, self.setting)
        return is_named and self.when(difference)


def differences(step: str, baseline: Snapshot, pinfold: Snapshot) -> list[Difference]:
    """Return every setting that differs. A subject or a setting that only one side has is a difference too."""
    found = []
    for subject in sorted(baseline.keys() | pinfold.keys()):
        ours, theirs = pinfold.get(subject, {}), baseline.get(subject, {})
        for setting in sorted(ours.keys() | theirs.keys()):
            values = theirs.get(setting, ABSENT), ours.get(setting, ABSENT)
            if values[0] != values[1]:
                found.append(Difference(step, subject, setting, *values))
    return found


def unexplained(
    step: str, baseline: Snapshot, pinfold: Snapshot, allowed: Iterable[Allowed] = (), documented: Iterable[str] = ()
) -> list[str]:
    """Describe each difference that is not allowed. Fails if the manual does not state an allowed difference.

    documented: the names of the differences that the manual states; by default, the rows of differences.md.
    """
    rules = list(allowed)
    undocumented = {each.row for each in rules} - set(documented or _documented_rows(DIFFERENCES))
    assert not undocumented, f"the manual has no row for {sorted(undocumented)}"
    assert baseline, f"nothing was recorded after {step}"
    return [str(each) for each in differences(step, baseline, pinfold) if not any(rule.covers(each) for rule in rules)]


@cache
def _documented_rows(page: Path) -> frozenset[str]:
    return frozenset(re.findall(r"^\| `([a-z0-9-]+)`", page.read_text(encoding="utf-8"), re.MULTILINE))
