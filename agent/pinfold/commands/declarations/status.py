"""The options and the help of `pinfold status`."""

from typing import Any

import click

from pinfold.commands.common.options import add_filename_option, add_namespace_option, add_socket_option
from pinfold.support.output import add_output_option
lazy from pinfold.commands.status import run_status


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@add_namespace_option
@add_filename_option
@click.option("--exclusive", is_flag=True, help="Show only pods with exclusive CPUs.")
@click.option("--rejected", "--refused", "refused", is_flag=True, help="Show only rejected pods.")
@add_output_option("wide", "name")
@click.option("-w", "--watch", is_flag=True, help="Print the status again after every change, until interrupted.")
@add_socket_option
def command(**options: Any) -> int:
    """Show the CPUs and memory allocated to each pod, the free resources, and rejected pods with the reason.

    POD is NAME, pod/NAME or NAMESPACE/NAME, or the name of a pinned service or container. If it is omitted, all pods are shown.
    The STATUS of a pin without a process is stopped, or failed if its unit has failed.

    The KERNEL column shows whether the kernel enforces a running container's CPUs, memory nodes and CFS quota: applied, not
    applied or unknown. The INTERFERENCE column shows whether other tasks used its exclusive CPUs during the last minute;
    -o wide adds the three measurements on which that column is based. The exit status is 1 if the agent is not ready.

    On a terminal, the tables omit columns and shorten names to fit. With -o wide, or in a pipe, they are complete.

    \b
    Examples:
      pinfold status
      pinfold status web -o wide
      pinfold status -n batch --rejected
      pinfold status -o json
      pinfold status --watch
    """
    return run_status(**options)
