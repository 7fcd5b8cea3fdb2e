"""The ordered record of what happens on the node. The agent's process and the simulation append to the same file.

A start is judged afterwards from this record. Reading 700 cgroups at the start itself would delay the next container,
and give the agent time to catch up.
"""

import os
import time
from dataclasses import dataclass
from enum import StrEnum, auto
from functools import cache
from pathlib import Path

JOURNAL = Path("/run/journal.tsv")


class Kind(StrEnum):
    """The kind of an entry. The comments give its subject and its value."""

    STEP = auto()  # an `Activity`
    SETTLED = auto()  # the agent is idle again, which ends the step
    CPUSET = auto()  # a cgroup, and its new cpuset.cpus
    WAITED = auto()  # a container's cgroup, and the seconds that it waited for NRI
    STARTED = auto()  # a container's cgroup, and the number of exclusive CPUs that it should have
    STOPPED = auto()  # a container's cgroup
    SYSTEMD_CALL = auto()  # the method, and its first argument
    UNIT_SCAN = auto()
    IRQ_READ = auto()  # an IRQ
    IRQ_AFFINITY = auto()  # an IRQ, and its new CPUs


class Activity(StrEnum):
    """What happens in a step."""

    ARRIVAL = auto()  # one pinned pod starts
    TURNOVER = auto()
    BURST = auto()
    OTHER_EVENTS = auto()  # pod events that allocate no CPUs
    SHORTAGE = auto()  # pods and resizes begin to wait, while other pods start


@dataclass(frozen=True, slots=True)
class Entry:
    """One line of the journal, without its time, which is only for people."""

    kind: Kind
    subject: str = ""
    value: str = ""


def record(kind: Kind, subject: object = "", value: object = "") -> None:
    """Append an entry atomically."""
    os.write(_open_journal(), f"{time.time():.4f}\t{kind}\t{subject}\t{value}\n".encode())


def parse_journal(text: str) -> list[Entry]:
    entries = []
    for line in text.splitlines():
        _, kind, subject, value = line.split("\t")
        entries.append(Entry(Kind(kind), subject, value))
    return entries


@cache
def _open_journal() -> int:
    return os.open(JOURNAL, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
