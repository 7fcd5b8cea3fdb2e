"""Reports the agent's own errors in the health checks, the systemd status line and the log (once per error)."""

import logging
from collections.abc import Iterator, Sized
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from pinfold.checkpoints.store import NewerStateFileError, StateWriteError
from pinfold.enforcement.cgroups.errors import CgroupError
from pinfold.errors import AgentError
from pinfold.model.problems import BUG_HINT, Problem, ProblemKind, as_agent_error
from pinfold.model.state import State
from pinfold.model.text.plurals import format_count
from pinfold.model.text.safe_text import visible
from pinfold.status.series import Counters
from pinfold.support.log import log_event
from pinfold.support.process.service_manager import ServiceManager
from pinfold.support.servers.health import HealthCheckResult, HealthChecks

_log = logging.getLogger("pinfold")


class StateSource(Protocol):
    """What the reporter reads from the `StateManager`. Every step reports problems, so this module imports none of them."""

    @property
    def state(self) -> State: ...

    @property
    def directory(self) -> Path: ...

    @property
    def rejected(self) -> Sized: ...

    @property
    def is_write_in_progress(self) -> bool: ...


class ProblemReporter:
    """Tracks and reports the agent's current errors. Used only by the reconcile loop.

    service: the service manager that started the agent.
    """

    def __init__(
        self, state_manager: StateSource, health_checks: HealthChecks, counters: Counters, service: ServiceManager
    ) -> None:
        self._state_manager = state_manager
        self._health_checks = health_checks
        self._counters = counters
        self._service = service
        self._write_error: StateWriteError | None = None
        self._status = ""
        self._started = False
        self._logged: dict[str, str] = {}  # the last logged error of each readiness check
        self.warnings: dict[str, Problem] = {}  # see `warn`
        self.failed_steps: set[str] = set()

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Run a step whose errors are all unexpected. One fails the health check `name` until the step succeeds."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - a bug must not cause a crash loop, nor keep other steps from running
            self.failed_steps.add(name)
            with suppress(Exception):  # the check is set before the service manager is told
                self._report_internal_error(name, error)
        else:
            if name in self.failed_steps:
                self.failed_steps.remove(name)
                self.clear(name)

    @contextmanager
    def catching_errors(self, check_name: str) -> Iterator[None]:
        """Run a step that uses the state file or the cgroups. Their errors fail their own checks, and others `check_name`."""
        try:
            yield
        except StateWriteError as error:
            self.report_write_failure(error)
        except NewerStateFileError as error:
            self.report("state", error)
        except CgroupError as error:
            self.report("enforcement", error)
        except Exception as error:  # noqa: BLE001 - a bug must not cause a crash loop: allocations are kept and served
            self._report_internal_error(check_name, error)

    def report(self, check_name: str, error: AgentError, text: str | None = None, *, kind: str = "") -> None:
        """Mark the readiness check `check_name` as failing, and log the error once.

        text: replaces the error's message.
        kind: errors of the same kind are logged only once, even if their message changes.
        """
        shown = text or str(error)
        reason = Problem(shown, remedy=error.hint)
        self._health_checks.set(check_name, HealthCheckResult(False, reason))
        if self._logged.get(check_name) != (kind or reason):
            log_event(_log, logging.ERROR, f"{check_name} failed", error=shown, hint=error.hint)
            self._logged[check_name] = kind or reason
            self.update_status()

    def clear(self, check_name: str) -> None:
        """Mark the readiness check `check_name` as passing."""
        self._health_checks.set(check_name, HealthCheckResult(True))
        if self._logged.pop(check_name, None) is not None:
            log_event(_log, logging.INFO, f"{check_name} recovered")
            self.update_status()

    def warn(self, key: str, cause: str, effect: str, kind: ProblemKind = ProblemKind.STATE) -> None:
        """List and log the problem of a file that cannot be written, until `cause` is empty. The agent stays ready."""
        self.warnings.pop(key, None)
        if cause:
            files = [self._state_manager.directory] if kind is ProblemKind.STATE else []
            remedy = "check the free space and the permissions of that directory"
            self.warnings[key] = Problem(f"{effect}: {cause}", kind, files=files, remedy=remedy)
        self.log_once(key, cause, effect)

    def log_once(self, key: str, problem: str, log_message: str) -> None:
        """Log a warning, unless it is empty or equals the last one with this key."""
        if problem and self._logged.get(key) != problem:
            log_event(_log, logging.WARNING, log_message, problem=problem)
        self._logged[key] = problem

    def report_pending_changes(self, changes: str) -> None:
        """Report the agent as not ready while a configuration, topology or mode change is pending.

        The change is retried every second. A restart can lose a pending pause or release, and a failed
        `pinfold checkpoint repair` is not retried.

        changes: a description of the pending changes; empty if there are none.
        """
        reason = Problem(
            f"not applied yet: {changes} (the agent retries automatically and admits no pod meanwhile)",
            remedy="fix the `state` or `machine` problem; `pinfold pause --off` cancels a pending pause or release",
        )
        self._health_checks.set("pending", HealthCheckResult(False, reason) if changes else HealthCheckResult(True))

    def notify_started(self) -> None:
        """Notify the service manager that start-up is complete."""
        self._started = True
        self._service.notify_ready(self.summary())

    @contextmanager
    def notify_reloading(self) -> Iterator[None]:
        """Notify the service manager of the start and the end of a reload."""
        if not self._started:  # during startup, signalling the end of a reload would report readiness too early
            yield
            return
        self._service.notify_reloading()
        try:
            yield
        finally:
            self._service.notify_ready(self.summary())

    def update_status(self) -> None:
        """Send the agent's one-line status to the service manager if the status has changed."""
        if (status := self.summary()) != self._status:
            self._status = status
            self._service.notify_status(status)

    def report_write_failure(self, error: StateWriteError) -> None:
        """Report a failed state write, unless the write is only slow and may still succeed."""
        if self._state_manager.is_write_in_progress:
            return
        if error is not self._write_error:  # a hung write is reported by every iteration
            self._write_error = error
            self._counters.add("pinfold_state_write_failures_total")
        self.report("state", error)

    def _report_internal_error(self, check_name: str, error: Exception) -> None:
        """Report an unexpected exception. Call this in the `except` block, so that the traceback is logged."""
        text = f"{type(error).__name__}: {error}"
        if self._logged.get(check_name) != text:
            _log.exception("a decision failed" if check_name == "decision" else "a step of the reconcile loop failed")
        cause = AgentError(f"internal error: {text}", hint=BUG_HINT)
        if isinstance(error, PermissionError):
            cause = as_agent_error(error)
        self.report(check_name, cause, kind=text)

    def summary(self) -> str:
        """Return the agent's status in one line."""
        state = self._state_manager.state
        failed = self._health_checks.problems()
        ready = f"not ready ({visible('; '.join(failed).replace(chr(10), '; '))})" if failed else "ready"
        pods = format_count(len(state.pods), "pod")
        return f"{ready}: {pods}, {len(self._state_manager.rejected)} rejected, generation {state.generation}"
