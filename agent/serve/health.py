"""Whether the agent lives and is ready, as named checks, and whether its pod sources can be read."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from agent.worker import failing_workers


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one health check."""

    ok: bool
    reason: str = ""  # what is wrong and what to do, or a remark about a good result


@dataclass(frozen=True, slots=True)
class SourceHealth:
    """Whether a source of pods or devices can be read."""

    readable: bool
    age_seconds: float | None  # since its last sign of life, None where there was none


Probe = Callable[[], Check]


def check_workers() -> Check:
    """Fail while a background thread of this process has not recovered from a crash."""
    failing = "; ".join(failing_workers())
    return (
        Check(False, f"{failing} (restarted automatically; please report this with the log)")
        if failing
        else Check(True)
    )


class HealthChecks:
    """The checks of one agent. Readiness is all of them; liveness only those that a restart of the agent could mend.

    Written from any thread, read by probes.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._probes: dict[str, tuple[Probe, bool]] = {}

    def set(self, name: str, check: Check, *, live: bool = False) -> None:
        """Set the result of the check `name`. live: it counts for liveness too."""
        self.watch(name, lambda: check, live=live)

    def watch(self, name: str, probe: Probe, *, live: bool = False) -> None:
        """Call `probe` whenever health is asked for; it must return at once."""
        with self._lock:
            self._probes = {**self._probes, name: (probe, live)}

    def ready(self) -> Mapping[str, Check]:
        """All checks by name, in the order in which they were first set."""
        return {name: probe() for name, (probe, _) in self._probes.items()}

    def live(self) -> Mapping[str, Check]:
        """The checks of liveness."""
        return {name: probe() for name, (probe, live) in self._probes.items() if live}

    def problems(self) -> tuple[str, ...]:
        """The checks that fail, each as "check: reason"."""
        return tuple(f"{name}: {check.reason}" for name, check in self.ready().items() if not check.ok)

    def is_ready(self) -> bool:
        """Whether every check is fine."""
        return all(check.ok for check in self.ready().values())
