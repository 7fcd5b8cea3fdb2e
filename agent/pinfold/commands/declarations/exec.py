"""The options and the help of `pinfold exec`."""

from typing import Any

import click

from pinfold.commands.common.options import add_socket_option
lazy from pinfold.commands.exec import run_exec


@click.command(context_settings={"allow_interspersed_args": False})
@click.argument("pod")
@click.argument("container", metavar="[CONTAINER]")
@click.argument("cmd", nargs=-1, required=True, type=click.UNPROCESSED)
@add_socket_option
@click.option("-v", "--verbose", is_flag=True, help="Print the command's CPUs and memory nodes to standard error.")
def command(**options: Any) -> int:
    """Run CMD as a container of a manifest pod, with that container's CPUs, memory nodes and limits.

    POD is NAME or NAMESPACE/NAME. If it has only one app container, `--` can take the place of CONTAINER.
    The command's exit status and signals are passed through. CMD keeps running if the agent
    stops or restarts. If `pinfold exec` is terminated or killed, CMD and all its descendants are terminated. An init
    container is complete when its command exits with status 0. For systemd services and Podman or Docker containers, use
    `pinfold pin` instead.

    If CMD exits on its own, its background processes can keep running. To use a real-time policy, set it inside the pod, as
    with `chrt -f 1 COMMAND`.

    The command's scope refuses `systemctl stop`, so use `systemctl kill` to end it.

    \b
    Examples:
      pinfold exec web app -- ./server --port 8080
      pinfold exec -v batch/job main -- sh -c 'grep allowed_list /proc/self/status'
    """
    return run_exec(**options)
