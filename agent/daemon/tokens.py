"""Runs the device plugin: advertises the CPU tokens of each published view, and withdraws them before the agent stops."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from agent.config.schema import Config, DevicePluginSection
from agent.errors import AgentError
from agent.log import log_event
from agent.model.occupancy import Pinning
from agent.model.problems import Problem, ProblemKind
from agent.policy.reconcile.cpu_tokens import CPUToken, decide_tokens
from agent.serve.loop import ServingLoop
from agent.serve.node_view import NodeView
from agent.setup.sources import node_name, resolve_apiserver_connection

if TYPE_CHECKING:
    from agent.serve.device_plugin import DevicePlugin

_log = logging.getLogger("pinfold")
_REQUEST_SECONDS = 2.0


class TokenAdvertiser:
    """Used only by the reconcile loop.

    The plugin also runs without `devicePlugin` once a pod has tokens. Five minutes after a plugin has gone, the kubelet can no
    longer restart the containers that use it.

    on_change: called when `problems` has changed.
    """

    def __init__(self, config: Config, loop: ServingLoop, on_change: Callable[[], None]) -> None:
        self._config = config
        self._loop = loop
        self._on_change = on_change
        self._plugin: DevicePlugin | None = None
        self._tokens: tuple[CPUToken, ...] = ()

    def problems(self) -> tuple[str, ...]:
        """Return why the plugin is not registered, if it should be."""
        message = "" if self._plugin is None else self._plugin.problem
        return (Problem(message, ProblemKind.CPU_TOKENS),) if message else ()

    def advertise(self, view: NodeView) -> None:
        """Advertise the tokens of this view. Starts the plugin when it is first needed."""
        if self._plugin is None:
            if self._config.devicePlugin is None and not view.devices.tokens:
                return
            from agent.serve.device_plugin import DevicePlugin

            section = self._config.devicePlugin or DevicePluginSection()
            self._plugin = DevicePlugin(self._loop, Path(section.directory), self._on_change)
            self._plugin.start()
        is_pinning = view.pinning is not Pinning.OFF
        tokens = decide_tokens(view.managers, view.state, view.devices, self._tokens, is_pinning=is_pinning)
        if tokens is not None and tokens != self._tokens:
            self._tokens = tokens
            self._plugin.publish(tokens)

    def stop(self) -> None:
        """Stop the plugin. New pods with tokens then stay pending, if the agent may update its Node's status."""
        if (plugin := self._plugin) is None:
            return
        try:
            if self._config.devicePlugin is not None and not plugin.problem:
                from agent.kube.client import HTTPClient
                from agent.kube.token_withdrawal import withdraw_tokens

                connection = replace(resolve_apiserver_connection(self._config), timeout_seconds=_REQUEST_SECONDS)
                withdraw_tokens(HTTPClient(connection), node_name(self._config), plugin.stop)
        except AgentError as error:
            text = "the Node still shows CPU tokens, so the kubelet may reject new pods for ten seconds"
            hint = "let the agent get nodes, patch nodes/status and list pods; see `pinfold docs devices`"
            log_event(_log, logging.WARNING, text, error=error, hint=hint)
        finally:
            plugin.stop()
