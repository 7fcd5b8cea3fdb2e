"""Compares what a node with the static kubelet and a node with pinfold show after the same step."""

from __future__ import annotations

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
    kubelet: str
    pinfold: str

    def __str__(self) -> str:
        values = f"{self.kubelet!r} with the kubelet, {self.pinfold!r} with pinfold"
        return f"after {self.step}: {self.setting} of {self.subject} is {values}"


@dataclass(frozen=True)
class Allowed:
    """A deliberate difference.

    row: its name in docs/reference/differences.md.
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


def differences(step: str, kubelet: Snapshot, pinfold: Snapshot) -> list[Difference]:
    """Return every setting that differs. A subject or a setting that only one side has is a difference too."""
    found = []
    for subject in sorted(kubelet.keys() | pinfold.keys()):
        ours, theirs = pinfold.get(subject, {}), kubelet.get(subject, {})
        for setting in sorted(ours.keys() | theirs.keys()):
            values = theirs.get(setting, ABSENT), ours.get(setting, ABSENT)
            if values[0] != values[1]:
                found.append(Difference(step, subject, setting, *values))
    return found


def unexplained(step: str, kubelet: Snapshot, pinfold: Snapshot, allowed: Iterable[Allowed] = ()) -> list[str]:
    """Describe each difference that is not allowed. Fails if an allowed difference has no row in the manual."""
    rules = list(allowed)
    undocumented = {each.row for each in rules} - _documented_rows()
    assert not undocumented, f"{DIFFERENCES.name} has no row for {sorted(undocumented)}"
    assert kubelet, f"nothing was recorded after {step}"
    return [str(each) for each in differences(step, kubelet, pinfold) if not any(rule.covers(each) for rule in rules)]


@cache
def _documented_rows() -> frozenset[str]:
    return frozenset(re.findall(r"^\| `([a-z0-9-]+)`", DIFFERENCES.read_text(encoding="utf-8"), re.MULTILINE))
