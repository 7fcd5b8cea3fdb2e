"""The rotation: selects among the checks of `rotation_checks.py`, which are too slow to run in every `.ci/run`.

A test joins a check with `pytest.mark.exhaustive(NAME)`. A run has:

* The group that is due: the one that has not passed a full run on this machine for the longest time. On GitHub, the run number
  decides, and on a new machine, the number of commits. PINFOLD_ROTATION selects others.
* The checks that the last run has postponed.
* The checks whose files have changed since PINFOLD_ROTATION_BASE, including uncommitted changes. The default is the last commit
  that passed a full run on this machine, or else the parent. A check whose stage has passed since then is compared with that
  later commit.

A check of the last two kinds is postponed if the platform cannot run it, or if the run's estimate would exceed LIMIT_MINUTES.
It runs with its group at the latest, so within 15 full runs. A machine that keeps no record, as on GitHub, runs it only then.
The limit does not apply to what PINFOLD_ROTATION names.

The stages share two cores (`estimate_minutes`), so a group has either cluster checks or virtual machines. Not every group has
been measured, and the first run on a machine takes longer, for packages and images. If a run takes longer than its log
predicts, correct the minutes from its table of durations.

    python -m tests.rotation select           explain the selection on stderr, and print the value for PINFOLD_ROTATION
    python -m tests.rotation passed [STAGE]   record that a full run with PINFOLD_ROTATION has passed, or this stage of it
"""

import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path

import pytest

from tests.rotation_checks import CHECKS
from tests.systemd.cache import REPOSITORY, cache_directory

VARIABLE = "PINFOLD_ROTATION"
BASE_VARIABLE = "PINFOLD_ROTATION_BASE"
GROUPS = ("1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15")
OLDEST_GROUP = "3"  # its platform has Linux 5.10 and Kubernetes 1.33
LIMIT_MINUTES = 55  # for a full run on two cores of a 2 GHz Xeon without KVM

# The minutes of a run without checks, on that machine. They are fitted to the totals of runs, and a run can exceed them.
CLUSTER_MINUTES = 22  # until the stage `cluster` ends, which follows `root`
VM_MINUTES = 21  # until the stage `vm:kubelet` ends, which follows `lint`
TEST_MINUTES = 32  # the stages `test`, `wheel` and `slow`, one after another
TOOLS_MINUTES = 9  # the stage `tools`


class RotationError(Exception):
    """PINFOLD_ROTATION names an unknown group or check."""


def parse(value: str) -> set[str]:
    """Return the checks that a value of PINFOLD_ROTATION selects: groups and checks separated by commas, `all` or `none`."""
    names = set()
    for word in value.replace(",", " ").split():
        if word not in (*GROUPS, *CHECKS, "all", "none"):
            choices = ", ".join((*GROUPS, "all", "none", *CHECKS))
            raise RotationError(f"{VARIABLE}: no such group or check: {word}; choose from: {choices}")
        for name, check in CHECKS.items():
            if word in (name, check.group, "all"):
                names.add(name)
    if first_group(value) == OLDEST_GROUP:
        return {name for name in names if CHECKS[name].runs_on_oldest}
    return names


def first_group(value: str) -> str:
    """Return the group whose platform (`tests/e2e/packages.py`) a value of PINFOLD_ROTATION selects; group 1 if it names none."""
    for word in value.replace(",", " ").split():
        if word in GROUPS:
            return word
    return GROUPS[0]


def current_group() -> str:
    return first_group(os.environ.get(VARIABLE, ""))


def selected_checks(config: pytest.Config) -> set[str]:
    """Return the checks of this pytest run."""
    return set(CHECKS) if config.getoption("--exhaustive") else parse(os.environ.get(VARIABLE, ""))


def is_selected(config: pytest.Config, name: str) -> bool:
    """Return whether this pytest run has the check, for a test that does more work in it."""
    assert name in CHECKS, f"{name} is not in tests/rotation_checks.py"
    return name in selected_checks(config)


def estimate_minutes(names: Collection[str]) -> int:
    """Return an estimate of a full run with these checks.

    `.ci/run` gives one core to the cluster, and the other to the virtual machines. `test`, `wheel` and `slow` get the first
    core that becomes free, and `tools` gets the second. So a check is free if its sequence of stages still ends early enough.
    """
    added: Counter[str] = Counter()
    for name in names:
        added[CHECKS[name].stage.partition(":")[0]] += CHECKS[name].minutes
    cluster = CLUSTER_MINUTES + added["root"] + added["cluster"]
    machines = VM_MINUTES + added["vm"]
    first_core = min(cluster, machines) + TEST_MINUTES
    second_core = max(cluster, machines) + TOOLS_MINUTES + added["tools"]
    return max(first_core, second_core)


def add_checks(value: str, reasons: Mapping[str, str]) -> tuple[str, list[str]]:
    """Add checks to a value of PINFOLD_ROTATION within LIMIT_MINUTES, and return it with a line about each check.

    reasons: why each check should run, beginning with the most urgent one.
    """
    lines = []
    for name, reason in reasons.items():
        if name in parse(value):
            continue
        minutes = CHECKS[name].minutes
        extended = parse(f"{value},{name}")
        if name not in extended:
            lines.append(f"rotation: postponed {name}, which this platform cannot run, although {reason}")
        elif estimate_minutes(extended) > LIMIT_MINUTES:
            lines.append(f"rotation: postponed {name} ({minutes} min) for lack of time, although {reason}")
        else:
            value += f",{name}"
            lines.append(f"rotation: also {name} ({minutes} min), because {reason}")
    return value, lines


def covering_checks(changed: Sequence[str]) -> dict[str, str]:
    """Return the checks that cover any of these paths, each with one such path."""
    paths = {}
    for name, check in CHECKS.items():
        for path in changed:
            if path.startswith(check.covers):
                paths.setdefault(name, path)
    return paths


@dataclass(frozen=True)
class Record:
    """What the full runs on this machine have passed.

    commit: that of the last run.
    groups: all groups, beginning with the one that has waited longest.
    checks: the commit of each check that has passed since, in a run that was not complete.
    postponed: the checks that were due and have not passed yet, beginning with the one that has waited longest.
    """

    commit: str
    groups: list[str]
    checks: dict[str, str] = field(default_factory=dict)
    postponed: list[str] = field(default_factory=list)


class Rotation:
    """The rotation of a git checkout, with its record in the file `record`."""

    def __init__(self, checkout: Path, record: Path, environment: Mapping[str, str]) -> None:
        self._checkout = checkout
        self._record = record
        self._environment = environment

    def select(self) -> tuple[str, list[str]]:
        """Return the value of PINFOLD_ROTATION for a run, and the lines that explain it."""
        value = self._environment.get(VARIABLE) or self._due_group()
        names = parse(value)
        label = "group " if value in GROUPS else ""
        heading = f"rotation: {label}{value} ({', '.join(sorted(names)) or 'no check'}); {VARIABLE} selects another"
        value, lines = add_checks(value, self._find_due_checks())
        estimate = f"rotation: a full run takes up to {estimate_minutes(parse(value))} min on two cores of a 2 GHz Xeon"
        return value, [heading, *lines, estimate]

    def _find_due_checks(self) -> dict[str, str]:
        """Return the postponed checks, and then those of changed files, each with its reason."""
        record = self._read_record() or Record("", [])
        reasons = {name: "an earlier run has postponed it" for name in record.postponed if name in CHECKS}
        requested_base = self._environment.get(BASE_VARIABLE)
        base = self._commit(requested_base) if requested_base else self._default_base()
        if requested_base and not base:  # as after a forced push
            return reasons | dict.fromkeys(CHECKS, f"{BASE_VARIABLE}={requested_base} is no commit")
        if not base:
            return reasons
        bases = dict.fromkeys(CHECKS, base)
        if not requested_base:
            for name in record.checks.keys() & CHECKS.keys():
                bases[name] = self._commit(record.checks[name]) or base
        covering = {commit: covering_checks(self._changed_since(commit)) for commit in set(bases.values())}
        for name, commit in bases.items():
            if name in covering[commit]:
                reasons.setdefault(name, f"{covering[commit][name]} has changed since {commit[:8]}")
        return reasons

    def record_pass(self) -> None:
        """Record the commit and the postponed checks, and move the groups that ran completely to the end of the line."""
        ran = parse(self._environment.get(VARIABLE, ""))
        groups = sorted(self._waiting_groups(), key=lambda group: parse(group) <= ran)
        postponed = [name for name in self._find_due_checks() if name not in ran]
        self._write_record(Record(self._commit("HEAD") or "", groups, postponed=postponed))

    def record_stage(self, stage: str) -> None:
        """Record the checks of one stage, so that a failure in another stage does not make the next run repeat them."""
        record = self._read_record() or Record(self._default_base() or "", self._waiting_groups())
        for name in parse(self._environment.get(VARIABLE, "")):
            if CHECKS[name].stage == stage:
                record.checks[name] = self._commit("HEAD") or ""
                if name in record.postponed:
                    record.postponed.remove(name)
        self._write_record(record)

    def _write_record(self, record: Record) -> None:
        self._record.parent.mkdir(parents=True, exist_ok=True)
        written = self._record.with_suffix(f".{os.getpid()}")  # stages run side by side
        written.write_text(json.dumps(asdict(record)))
        written.replace(self._record)

    def _changed_since(self, commit: str) -> list[str]:
        changed = self._git("diff", "--name-only", "--no-renames", commit).splitlines()
        return changed + self._git("ls-files", "--others", "--exclude-standard").splitlines()

    def _due_group(self) -> str:
        if number := self._environment.get("GITHUB_RUN_NUMBER"):  # its runners keep no record
            return GROUPS[int(number) % len(GROUPS)]
        return self._waiting_groups()[0]

    def _waiting_groups(self) -> list[str]:
        """Return the recorded order of the groups. On a new machine, the number of commits decides which is first."""
        if record := self._read_record():
            return record.groups
        commits = int(self._git("rev-list", "--count", "HEAD")) if self._commit("HEAD") else 0
        first = commits % len(GROUPS)
        return [*GROUPS[first:], *GROUPS[:first]]

    def _default_base(self) -> str | None:
        """Return the last commit that passed on this machine, else the parent."""
        record = self._read_record()
        return (record and self._commit(record.commit)) or self._commit("HEAD~1")

    def _read_record(self) -> Record | None:
        try:
            record = Record(**json.loads(self._record.read_text()))
            known = [group for group in record.groups if group in GROUPS]
        except FileNotFoundError, ValueError, TypeError:
            return None
        return replace(record, groups=[group for group in GROUPS if group not in known] + known)  # new groups are due

    def _commit(self, revision: str) -> str | None:
        try:
            return self._git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").strip()
        except subprocess.CalledProcessError:
            return None

    def _git(self, *arguments: str) -> str:
        return subprocess.run(
            ["git", *arguments], cwd=self._checkout, capture_output=True, text=True, check=True
        ).stdout


def main(arguments: list[str]) -> None:
    rotation = Rotation(REPOSITORY, cache_directory() / "rotation.json", os.environ)
    if arguments == ["select"]:
        value, lines = rotation.select()
        print(*lines, sep="\n", file=sys.stderr)
        print(value)
    elif arguments == ["passed"]:
        rotation.record_pass()
    elif len(arguments) == 2 and arguments[0] == "passed":
        rotation.record_stage(arguments[1])
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except RotationError as error:
        sys.exit(str(error))
