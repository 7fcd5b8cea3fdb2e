"""Counts log lines by event and detects log storms: events with many more lines than causes."""

import json
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

LINES_PER_CAUSE = 3.0  # an outage is logged at its start and its end, and a retry may have a different message
SPARE_LINES = 10


@dataclass(frozen=True, slots=True)
class LogKind:
    """The count of one log event at one level.

    causes: the number of actions that may have caused it.
    """

    event: str
    level: str
    lines: int
    causes: int

    @property
    def storm(self) -> bool:
        return self.lines > LINES_PER_CAUSE * self.causes + SPARE_LINES

    def encode(self) -> dict[str, Any]:
        return {
            "event": self.event,
            "level": self.level,
            "lines": self.lines,
            "causes": self.causes,
            "storm": self.storm,
        }


def log_kinds(lines: Iterable[str], done: Mapping[str, int], causes: Mapping[str, tuple[str, ...]]) -> list[LogKind]:
    """Count the log lines by event and level, most frequent first.

    Lines that are not JSON, such as tracebacks and library output, are counted separately.

    done: how often each action was performed.
    causes: event prefix -> the actions that can cause it. Any action can cause an event that is not listed.
    """
    found: Counter[tuple[str, str]] = Counter()
    for line in lines:
        try:
            fields = json.loads(line)
            found[str(fields["event"]), str(fields["level"]) + (" traceback" if "traceback" in fields else "")] += 1
        except ValueError, KeyError, TypeError:
            if line.strip():
                found["(not a log line)", line.strip()[:60]] += 1
    return [LogKind(event, level, count, _causes(event, done, causes)) for (event, level), count in found.most_common()]


def _causes(event: str, done: Mapping[str, int], causes: Mapping[str, tuple[str, ...]]) -> int:
    for start, actions in causes.items():
        if event.startswith(start):
            return sum(done.get(action, 0) for action in actions)
    return sum(done.values())
