"""An NRI plugin that subscribes to pinfold's events and does nothing: the least that any such plugin costs."""

from __future__ import annotations

import signal
from pathlib import Path

from agent.formats.protocols.nri import Event
from agent.node.nri import NRIClient


class IdlePlugin:
    def on_connected(self, runtime):
        return [
            *(Event.RUN_POD_SANDBOX, Event.STOP_POD_SANDBOX, Event.REMOVE_POD_SANDBOX, Event.CREATE_CONTAINER),
            *(Event.START_CONTAINER, Event.STOP_CONTAINER, Event.REMOVE_CONTAINER),
        ]

    def on_containers_listed(self, containers):
        Path("/run/idle-nri-plugin").touch()

    def handle_event(self, event):
        return None

    def on_disconnected(self, error):
        print(error, flush=True)


if __name__ == "__main__":
    NRIClient(Path("/var/run/nri/nri.sock"), IdlePlugin()).start()
    signal.pause()
