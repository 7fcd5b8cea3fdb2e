"""The NRI plugin of an agent that only observes a kubelet that pins.

A runtime's validator rejects a container that requires pinfold unless a plugin of that name is registered. The chart's policy
annotates pods for the whole cluster, and so also for nodes that are not migrated yet, or were rolled back.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence

from agent.formats.protocols.nri import ContainerEvent, Event, NRIContainer, NRIError, Runtime
from agent.log import log_event

_log = logging.getLogger("pinfold")


class PassivePlugin:
    """An NRI subscriber that never waits for the reconcile loop, and changes no container."""

    def __init__(self) -> None:
        self._logged: set[str] = set()  # connection errors since the last success

    def on_connected(self, runtime: Runtime) -> Collection[Event]:
        return (Event.CREATE_CONTAINER,)  # the event that the validator checks

    def on_containers_listed(self, containers: Sequence[NRIContainer]) -> None:
        self._logged.clear()
        log_event(_log, logging.INFO, "NRI is connected; containers pass unchanged")

    def handle_event(self, event: ContainerEvent) -> None:
        """Let the container pass."""

    def on_disconnected(self, error: NRIError) -> None:
        """This is not a problem of the node: the kubelet pins without NRI."""
        if str(error) not in self._logged:
            self._logged.add(str(error))
            log_event(_log, logging.INFO, "NRI is not connected", error=error, hint=error.hint)
