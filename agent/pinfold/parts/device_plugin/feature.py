"""Passes the CPU tokens of each published view to the device plugin."""

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from pinfold.config.resolve.sources import node_name, resolve_apiserver_connection
from pinfold.config.schema import Config, DevicePluginSection
from pinfold.daemon.features import Feature
from pinfold.errors import AgentError
from pinfold.model.problems import Problem, ProblemKind, advise
from pinfold.occupancy.rules.values import Pinning
from pinfold.parts.device_plugin.directory import DEFAULT_DIRECTORY, PluginDirectory
from pinfold.reconcile.tokens.cpu_tokens import CPUToken, decide_tokens
from pinfold.status.node_view import NodeView
from pinfold.support.log import log_event
from pinfold.support.process.own_pod import own_pod_name
from pinfold.support.servers.loop import ServingLoop
lazy from pinfold.parts.device_plugin.in_agent import AgentPlugin
lazy from pinfold.parts.device_plugin.token_withdrawal import withdraw_tokens
lazy from pinfold.support.kube.client import HTTPClient

_log = logging.getLogger("pinfold")
_REQUEST_SECONDS = 2.0
_STRAY_PROCESS = advise(
    "`pinfold device-plugin` runs although devicePlugin is not set",
    "run `systemctl disable --now pinfold-device-plugin`, or set devicePlugin",
)


class TokenAdvertiser(Feature):
    """Used only by the reconcile loop.

    Without `devicePlugin`, only assigned tokens are healthy, and they are served in two cases. A pod has tokens: five minutes
    after a plugin has gone, the kubelet can no longer restart its containers. Or a plugin process runs: it would repeat
    the last list forever.

    on_change: called when `problems` has changed.
    is_stalled: returns whether the reconcile loop is blocked.
    """

    name = "CPU tokens"

    def __init__(
        self,
        config: Config,
        loop: ServingLoop,
        on_change: Callable[[], None],
        is_stalled: Callable[[], bool] = lambda: False,
    ) -> None:
        self._config = config
        self._loop = loop
        self._on_change = on_change
        self._is_stalled = is_stalled
        self._directory = PluginDirectory(Path((config.devicePlugin or DevicePluginSection()).directory))
        self._default_on_node = PluginDirectory(Path(config.node.root, DEFAULT_DIRECTORY.lstrip("/")))
        self._plugin: AgentPlugin | None = None
        self._advertised: NodeView | None = None
        self._tokens: tuple[CPUToken, ...] = ()
        self._published: tuple[tuple[CPUToken, ...], str, bool] | None = None

    def problems(self) -> tuple[Problem, ...]:
        """Return why the kubelet does not get the current tokens, if it should."""
        if self._plugin is None:
            return ()
        problems = [self._plugin.problem]
        if self._config.devicePlugin is None and self._plugin.has_process and own_pod_name() is None:
            problems.append(_STRAY_PROCESS)  # the chart removes its process itself
        return tuple(Problem(problem, ProblemKind.CPU_TOKENS, remedy=problem.remedy) for problem in problems if problem)

    def after_publish(self, view: NodeView) -> None:
        if view is not self._advertised:
            self.advertise(view)
            self._advertised = view

    def advertise(self, view: NodeView) -> None:
        """Advertise the tokens of this view. Starts the server when it is first needed."""
        if self._plugin is None:
            directory = self._choose_directory(view)
            if directory is None:
                return

            self._plugin = AgentPlugin(self._loop, directory, self._on_change, self._is_stalled)
            self._plugin.start()
        is_pinning = view.pinning is not Pinning.OFF
        state = view.with_preview.state  # its marks tell which pods the kubelet has not given their tokens yet
        tokens = decide_tokens(view.managers, state, view.devices, self._tokens, is_pinning=is_pinning)
        self._tokens = tokens or self._tokens
        policy = view.devices.kubelet_policy or view.managers.topology.name.value
        is_outdated = tokens is None or not view.follows_pods
        if self._tokens and self._published != (self._tokens, policy, is_outdated):
            self._published = (self._tokens, policy, is_outdated)
            self._plugin.publish(self._tokens, policy, is_outdated=is_outdated)

    def _choose_directory(self, view: NodeView) -> PluginDirectory | None:
        """Return where to serve the tokens; None if nothing needs them. At boot, a process can start after the agent."""
        if self._config.devicePlugin is not None:
            return self._directory
        if self._config.sources.has_kubelet_source and self._default_on_node.has_process():
            return self._default_on_node
        return self._directory if view.devices.tokens else None

    def stop(self) -> None:
        """Stop serving. If the agent is the plugin itself, first keep new pods with tokens from being bound to the node."""
        if (plugin := self._plugin) is None:
            return
        try:
            if plugin.begin_stopping() and self._config.devicePlugin is not None:
                connection = replace(resolve_apiserver_connection(self._config), timeout_seconds=_REQUEST_SECONDS)
                withdraw_tokens(HTTPClient(connection), node_name(self._config), plugin.stop)
        except AgentError as error:
            text = "the Node still shows CPU tokens, so the kubelet may reject new pods for ten seconds"
            hint = "let the agent get nodes, patch nodes/status and list pods; see `pinfold docs device-plugin`"
            log_event(_log, logging.WARNING, text, error=error, hint=hint)
        finally:
            plugin.stop()
