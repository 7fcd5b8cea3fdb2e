"""`pinfold pin` and `pinfold unpin`: manage the pod manifest and systemd drop-in that pin a service or container."""

import errno
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

import click

from pinfold.commands.common.options import add_socket_option, select_agent_to_change
from pinfold.errors import AgentError
from pinfold.support.output import print_line, print_lines
lazy from pinfold.commands.pin.clients import HostClients
lazy from pinfold.commands.pin.pinning import pin_workload
lazy from pinfold.commands.pin.unpinning import unpin_workload
lazy from pinfold.daemon.control.client import ControlClient
lazy from pinfold.enforcement.cgroups.systemd.client import SystemdBus
lazy from pinfold.model.cpuset import MAX_CPUS, CPUSet
lazy from pinfold.model.pod import CPU, MEMORY
lazy from pinfold.model.quantity import Quantity, QuantityError
lazy from pinfold.model.text.plurals import format_count
lazy from pinfold.policies.pods.cpu_preferences import CPUPreferences, InvalidPreferenceError, parse_preferences
lazy from pinfold.policies.pods.host_workloads import PIN_COMMAND_SECONDS

_MIN_MEMORY_BYTES = 6 << 20  # Docker's minimum memory limit; a smaller value usually lacks its unit suffix
_LABEL_VALUE = re.compile(r"([A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?)?")


def _parse_quantity(context: click.Context, option: click.Parameter, text: str | None) -> Quantity | None:
    if text is None:
        return None

    if option.name == CPU and re.fullmatch(r"[0-9]+([,-][0-9]+)+", text):
        advice = ""
        with suppress(AgentError):
            count = len(CPUSet.parse(text))
            advice = f"; for {format_count(count, 'CPU')}, write {count}"
        raise click.BadParameter(f"{text}: expected a number of CPUs, not a list of CPU IDs{advice}")
    try:
        amount = Quantity.parse(text)
    except QuantityError as error:
        raise click.BadParameter(str(error)) from error
    if option.name == MEMORY and amount.value() < _MIN_MEMORY_BYTES:
        raise click.BadParameter(f"{text} is less than 6Mi; use a suffix, as in 512Mi or 4Gi")
    if option.name == CPU and amount.number > MAX_CPUS:
        raise click.BadParameter(f"{text} is more CPUs than any machine has; for an amount of memory, use --memory")
    if amount.number <= 0:
        raise click.BadParameter(f"{text} is not positive")
    return amount


def _parse_queue(context: click.Context, option: click.Parameter, text: str | None) -> str | None:
    if text is not None and not _LABEL_VALUE.fullmatch(text):
        raise click.BadParameter(
            f"{text[:80]!r} is not a valid label value; use at most 63 letters, digits, '-', '_' and '.', "
            "and begin and end with a letter or digit"
        )
    return text


def _parse_preferences(
    context: click.Context, option: click.Parameter, texts: tuple[str, ...]
) -> CPUPreferences | None:
    if not texts:
        return None

    try:
        return parse_preferences(",".join(texts))
    except InvalidPreferenceError as error:
        raise click.BadParameter(error.hint) from error


_container_option = click.option(
    "--container", is_flag=True, help="Treat NAME as a Podman or Docker container instead of a service."
)


@click.command()
@click.argument("name")
@click.option(
    "--cpu",
    metavar="COUNT",
    callback=_parse_quantity,
    help="Number of CPUs. An integer count is allocated as exclusive CPUs. "
    "A fraction, such as 500m, is a limit in the shared pool.",
)
@click.option(
    "--memory",
    metavar="SIZE",
    callback=_parse_quantity,
    help="Hard memory limit, such as 512Mi or 4Gi. The Static memory policy requires it, and pins that amount to NUMA nodes. "
    "The limit includes the page cache. Where cgroup2 is mounted with memory_hugetlb_accounting, as by systemd 259, it also "
    "includes hugepages. Without this option, reports and queues count only the CPUs.",
)
@click.option(
    "--queue", metavar="NAME", callback=_parse_queue, help="The queue to charge. An empty name removes the queue."
)
@click.option(
    "--preemptible/--no-preemptible",
    default=None,
    help="Whether the workload may exceed its queue's quota, and be stopped for another queue. A new pin may not.",
)
@click.option(
    "--prefer",
    "preferences",
    metavar="PREFERENCE,...",
    multiple=True,
    callback=_parse_preferences,
    help="Which CPUs the workload must get: whole-cores, one-thread-per-core, performance-cores, efficiency-cores, one-l3-cache, "
    "one-numa-node, numa-node=ID, or near=DEVICE (a network interface, block device or PCI address). "
    "The list replaces the earlier one, and a "
    "change can move a running workload. An empty list removes it.",
)
@_container_option
@add_socket_option
def pin(
    name: str,
    cpu: Quantity | None,
    memory: Quantity | None,
    queue: str | None,
    preemptible: bool | None,
    preferences: CPUPreferences | None,
    container: bool,
    socket: Path,
) -> int:
    """Pin the systemd service NAME to exclusive CPUs. This takes effect at the service's next start and persists across reboots.

    With --container, allocate the CPUs for a Podman or Docker container, and print the --cgroup-parent option that the
    container needs. To resize a running workload, run the command again. An option that you omit keeps its
    value. The exit status is 1 if the request does not fit. After an error, Ctrl-C, SIGTERM or SIGHUP, all changes are
    rolled back. If that could no longer restore the earlier allocation, an interrupted command finishes instead.
    Requires root, cgroup v2 and systemd.

    NAME can also be an alias, or a template instance such as postgresql@17-main. The unit's user, sandboxing and journal work
    as before.

    The first pin of a service reloads systemd. Every reload revokes the devices that a hook granted to running containers, such
    as NVIDIA GPUs without CDI. Restart such containers afterwards.

    For a socket-activated service, pin the service. If the socket has Accept=yes, pin the template, such as echo@.service.
    Its instances share one allocation.

    \b
    Examples:
      pinfold pin redis-server.service --cpu 2 && systemctl restart redis-server
      pinfold pin redis-server.service --cpu 4 --memory 4Gi
      pinfold pin haproxy.service --cpu 4 --prefer whole-cores,near=eth0
      pinfold pin --container shop --cpu 2 --memory 1Gi
    """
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


@click.command()
@click.argument("name")
@_container_option
@add_socket_option
def unpin(name: str, container: bool, socket: Path) -> int:
    """Undo `pinfold pin`. A running workload keeps its CPUs until you stop or restart it.

    If the workload is evicted, the units that the eviction has stopped are started. The command also works if the unit
    or the pod's manifest has been deleted.

    Unpinning a service reloads systemd. Every reload revokes the devices that a hook granted to running containers, such as
    NVIDIA GPUs without CDI. Restart such containers afterwards.

    \b
    Examples:
      pinfold unpin redis-server.service && systemctl restart redis-server
      pinfold unpin --container shop
    """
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
