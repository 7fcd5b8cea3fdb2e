"""Named liveness and readiness checks of the agent, and the health of its pod sources."""

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from pinfold.model.problems import Problem, ProblemKind
from pinfold.support.process.worker import failing_workers


@dataclass(frozen=True, slots=True)
class HealthCheckResult:
    """The result of one health check."""

    ok: bool
    reason: str = ""  # the problem and its remedy, or a note on a passing check


@dataclass(frozen=True, slots=True)
class SourceHealth:
    """The reachability of a pod or device source."""

    readable: bool
    age_seconds: float | None  # seconds since the last contact; None if there was none


type Probe = Callable[[], HealthCheckResult]


def check_workers() -> HealthCheckResult:
    """Return a health check result that fails if a worker thread has crashed and not recovered yet."""
    failing = "; ".join(failing_workers())
    return (
        HealthCheckResult(
            False, f"{failing} (the thread is restarted automatically; please report this bug with the agent's log)"
        )
        if failing
        else HealthCheckResult(True)
    )


class HealthChecks:
    """The agent's health checks. Thread-safe.

    Readiness covers all checks. Liveness covers only those that a restart of the agent could fix.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._probes: dict[str, tuple[Probe, bool]] = {}

    def set(self, name: str, check: HealthCheckResult, *, live: bool = False) -> None:
        """Set the result of the check `name`.

        live: whether the check also counts for liveness.
        """
        self.register_probe(name, lambda: check, live=live)

    def register_probe(self, name: str, probe: Probe, *, live: bool = False) -> None:
        """Register a `probe` that is called on every health request; it must not block."""
        with self._lock:
            self._probes = {**self._probes, name: (probe, live)}

    def readiness_results(self) -> Mapping[str, HealthCheckResult]:
        """Return the results of all checks by name, in registration order."""
        return {name: probe() for name, (probe, _) in self._probes.items()}

    def liveness_results(self) -> Mapping[str, HealthCheckResult]:
        """Return the results of the liveness checks by name."""
        return {name: probe() for name, (probe, live) in self._probes.items() if live}

    def problems(self) -> tuple[Problem, ...]:
        """Return the failing checks, each formatted as "check: reason"."""
        failed = []
        for name, check in self.readiness_results().items():
            if not check.ok:
                cause = Problem.of(check.reason)
                failed.append(
                    Problem(f"{name}: {cause}", ProblemKind.NOT_READY, files=cause.files, remedy=cause.remedy)
                )
        return tuple(failed)

    def is_ready(self) -> bool:
        """Return whether every check passes."""
        return all(check.ok for check in self.readiness_results().values())
