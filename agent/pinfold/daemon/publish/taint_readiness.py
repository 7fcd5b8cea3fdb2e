"""Connects the remover of the startup taint to the agent's mode, readiness and NRI connection."""

from collections.abc import Callable
from contextlib import ExitStack

from pinfold.checkpoints.mode import Mode
from pinfold.config.resolve.sources import node_name, resolve_apiserver_connection
from pinfold.config.schema import Config
from pinfold.daemon.decide.state import Snapshot
from pinfold.model.problems import Problem
from pinfold.reconcile.startup_taint import why_taint_stays
from pinfold.support.process.own_pod import own_pod_name
from pinfold.support.servers.health import HealthChecks
lazy from pinfold.daemon.gate.plugin import StartGate
lazy from pinfold.daemon.publish.taint_remover import StartupTaintRemover
lazy from pinfold.support.kube.client import HTTPClient


class StartupTaint:
    """The startup taint of the agent's Node. It does nothing unless the agent has a reason to access that Node.

    gate: None if the agent does not delay container starts.
    on_change: called when `problems` has changed.
    """

    def __init__(
        self,
        config: Config,
        get_snapshot: Callable[[], Snapshot],
        health_checks: HealthChecks,
        gate: StartGate | None,
        on_change: Callable[[], None],
    ) -> None:
        self._get_snapshot = get_snapshot
        self._health_checks = health_checks
        self._gate = gate
        self._remover = None
        # The chart always lets the agent read its Node, so that it can at least say why the taint stays.
        if config.reports.kubernetes is not None or (config.sources.apiserver is not None and own_pod_name()):
            server = HTTPClient(resolve_apiserver_connection(config))
            self._remover = StartupTaintRemover(server, node_name(config), self._find_reason, on_change)

    def start(self, stack: ExitStack) -> None:
        """Start to remove the taint. Call this after the first reconcile iteration, which registers the health checks."""
        if self._remover is not None:
            self._remover.worker.start()
            stack.callback(self._remover.worker.stop)

    def is_present(self) -> bool:
        """Return whether the Node is known to have the taint."""
        return self._remover is not None and self._remover.is_tainted

    def problems(self) -> tuple[Problem, ...]:
        """Return why the Node still has the taint, if it does."""
        problem = self._remover.problem if self._remover is not None else None
        return (problem,) if problem else ()

    def _find_reason(self) -> Problem | None:
        mode = self._get_snapshot().mode
        return why_taint_stays(
            is_ready=self._health_checks.is_ready(),
            is_paused=mode is Mode.PAUSED,
            is_released=mode is Mode.RELEASED,
            awaits_nri=self._gate is not None and not self._gate.is_connected,
        )
