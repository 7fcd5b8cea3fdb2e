"""The options and the help of `pinfold occupancy`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.agent_discovery import find_node_socket
from pinfold.commands.common.options import DetectedOption, add_filename_option, add_namespace_option
from pinfold.support.output import add_output_option
lazy from pinfold.commands.occupancy import run_occupancy


@click.command()
@click.argument("pods", nargs=-1, metavar="[POD]...")
@add_namespace_option
@add_filename_option
@click.option("--queue", metavar="QUEUE", help="Show only pods whose label names this queue.")
@click.option(
    "--socket",
    type=click.Path(path_type=Path, readable=False),
    cls=DetectedOption,
    default=find_node_socket,
    help="The socket of the agent's node service.  [default: auto-detected]",
)
@add_output_option("wide")
@click.option("-w", "--watch", is_flag=True, help="Print the report again after every change, until interrupted.")
def command(**options: Any) -> None:
    """Show the desired, allocated, actual and effective sizes of the pods, and the room on each NUMA node.

    POD is NAME, pod/NAME or NAMESPACE/NAME. If it is omitted, all pods are shown. Filters do not change the node's totals.

    Schedulers and queues count the effective size, which is the largest of the other three unless a resize is infeasible.
    `-o wide` adds the containers and what they hold on each NUMA node. `-o json` prints the occupancy report; with --watch,
    each line is a full report. See `pinfold docs occupancy`.

    \b
    Examples:
      pinfold occupancy
      pinfold occupancy db -n prod
      pinfold occupancy --queue research
      pinfold occupancy --watch -o json
    """
    run_occupancy(**options)
