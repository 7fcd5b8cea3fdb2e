"""Prints the branch coverage of the pure packages of each subject, and exits with status 1 if it is below the threshold.

    .venv/bin/python -m tests.harness.rooms_coverage [--bound 95] [--keep FILE]

The external test vectors are not used. Only code that runs in the test process counts, not code in subprocesses.
"""

import argparse
import collections
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import coverage
import pytest

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "agent/pinfold"
ROOMS = (
    *("model", "policies", "reconcile", "tools/replay"),
    *("parts/queues/accounting", "parts/queues/host", "parts/queues/simulator"),
    *sorted(str(path.relative_to(SOURCE)) for name in ("rules", "formats") for path in SOURCE.rglob(name)),
)
LISTED_BELOW = 90.0  # percent; modules below this are listed


@dataclass(frozen=True, slots=True)
class Covered:
    """The total and covered branches of one module or package."""

    branches: int
    taken: int

    @property
    def percent(self) -> float:
        return 100.0 * self.taken / self.branches if self.branches else 100.0

    def __add__(self, other: Covered) -> Covered:
        return Covered(self.branches + other.branches, self.taken + other.taken)


def by_module(measured: coverage.Coverage) -> dict[str, Covered]:
    """Return the branch coverage by module path. All branches of a function or module that no test enters count as missed."""
    found = {}
    for path in sorted(measured.get_data().measured_files()):
        exits = measured.branch_stats(path)
        name = str(Path(path).relative_to(SOURCE))
        found[name] = Covered(sum(of for of, _ in exits.values()), sum(taken for _, taken in exits.values()))
    return found


def by_room(modules: Mapping[str, Covered]) -> dict[str, Covered]:
    """Return the branch coverage by subject."""
    rooms: dict[str, Covered] = collections.defaultdict(lambda: Covered(0, 0))
    for name, covered in modules.items():
        rooms[name.split("/")[0]] += covered
    return dict(rooms)


def table(rooms: Mapping[str, Covered], modules: Mapping[str, Covered], bound: float) -> str:
    lines = [f"{'subject':12} {'branches':>8} {'taken':>8} {'percent':>8}"]
    for name, of in rooms.items():
        low = "" if of.percent >= bound else f"  below {bound:g}"
        lines.append(f"{name:12} {of.branches:8} {of.taken:8} {of.percent:8.1f}{low}")
    low_modules = {name: of for name, of in modules.items() if of.percent < LISTED_BELOW}
    lines += [
        f"  {of.percent:5.1f} {name}" for name, of in sorted(low_modules.items(), key=lambda each: each[1].percent)
    ]
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bound", type=float, default=95.0, help="percent of the branches of each subject")
    parser.add_argument(
        "--keep", type=Path, help="keep the data in this file, for `coverage report -m` or `coverage html`"
    )
    chosen = parser.parse_args(arguments)
    measured = coverage.Coverage(
        data_file=None if chosen.keep is None else str(chosen.keep),
        branch=True,
        source=[str(SOURCE / room) for room in ROOMS],
    )
    measured.start()
    status = pytest.main(["-q", "-m", "not shared and not real", "-p", "no:cacheprovider", str(ROOT / "tests")])
    measured.stop()
    if chosen.keep is not None:
        measured.save()
    modules = by_module(measured)
    rooms = by_room(modules)
    print(table(rooms, modules, chosen.bound))
    if status:
        print("not all tests passed: more may be covered")
        return int(status)
    return 1 if any(of.percent < chosen.bound for of in rooms.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
