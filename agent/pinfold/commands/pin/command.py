"""`pinfold pin` and `pinfold unpin`: manage the pod manifest and systemd drop-in that pin a service or container."""

import errno
import os
import sys
from pathlib import Path

import click

from pinfold.commands.common.options import select_agent_to_change
from pinfold.commands.pin.clients import (
    HostClients,
)
from pinfold.commands.pin.pinning import pin_workload
from pinfold.commands.pin.unpinning import unpin_workload
from pinfold.daemon.control.client import ControlClient
from pinfold.enforcement.cgroups.systemd.client import SystemdBus
from pinfold.model.pod import CPU, MEMORY
from pinfold.model.quantity import Quantity
from pinfold.policies.pods.cpu_preferences import (
    CPUPreferences,
)
from pinfold.policies.pods.host_workloads import (
    PIN_COMMAND_SECONDS,
)
from pinfold.support.output import print_line, print_lines


def run_pin(
    name: str,
    cpu: Quantity | None,
    memory: Quantity | None,
    queue: str | None,
    preemptible: bool | None,
    preferences: CPUPreferences | None,
    container: bool,
    socket: Path,
) -> int:
    if container and not name.strip():
        raise click.BadParameter("the container name is empty", param_hint="NAME")
    sizes = {resource: amount for resource, amount in ((CPU, cpu), (MEMORY, memory)) if amount is not None}
    clients = _create_host_clients(select_agent_to_change(socket))
    with clients.interruptions.handling():
        lines = pin_workload(
            clients,
            name,
            sizes,
            container=container,
            queue=queue,
            preemptible=preemptible,
            preferences=preferences,
            announce=print_line,
        )
        _print_outcome(clients, lines)
    return 0


def run_unpin(name: str, container: bool, socket: Path) -> int:
    clients = _create_host_clients(select_agent_to_change(socket))
    with clients.interruptions.handling():
        _print_outcome(clients, unpin_workload(clients, name, container=container))
    return 0


def _print_outcome(clients: HostClients, lines: list[str]) -> None:
    """Print what a finished command has changed. The command has succeeded even if its terminal has gone."""
    if clients.interruptions.received is not None:
        lines = [*lines, "Warning: the command was interrupted too late to undo the change"]
    try:
        print_lines(lines)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python writes the lines again when it exits


def _create_host_clients(socket: Path) -> HostClients:
    return HostClients(ControlClient(socket), SystemdBus(timeout_seconds=PIN_COMMAND_SECONDS))
