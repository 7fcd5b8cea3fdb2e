"""A description of the machine on which a benchmark ran."""

import os
import platform
import subprocess
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Self

ROOT = Path(__file__).resolve().parents[2]


@dataclass(frozen=True, slots=True)
class MachineNote:
    """The machine and commit of a measurement.

    cpus: the number of logical CPUs that this process may use.
    load: the one-minute load average.
    commit: "" outside a checkout; followed by `+` if there are uncommitted changes.
    """

    time: str
    cpus: int
    model: str
    load: float
    kernel: str
    python: str
    commit: str

    @classmethod
    def now(cls) -> Self:
        return cls(
            datetime.now(UTC).strftime("%Y-%m-%d %H:%M UTC"),
            len(os.sched_getaffinity(0)),
            _model(),
            round(os.getloadavg()[0], 2),
            platform.release(),
            platform.python_version(),
            _commit(),
        )

    def encode(self) -> dict[str, Any]:
        return asdict(self)

    def __str__(self) -> str:
        commit = f", commit {self.commit}" if self.commit else ""
        return (
            f"{self.time}, {self.cpus} CPUs ({self.model}), load average {self.load}, Linux {self.kernel}, "
            f"Python {self.python}{commit}"
        )


def _model() -> str:
    for line in Path("/proc/cpuinfo").read_text().splitlines():
        if line.startswith("model name"):
            return line.partition(":")[2].strip()
    return platform.machine()


def _commit() -> str:
    def git(*arguments: str) -> str:
        done = subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, text=True, check=False)
        return done.stdout.strip()

    changed = git("status", "--porcelain", "--untracked-files=no", "--", "agent", "benchmarks")
    return git("rev-parse", "--short", "HEAD") + ("+" if changed else "")
