"""The options and the help of `pinfold run`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import add_config_options
lazy from pinfold.commands.run.command import run_agent


@click.command()
@add_config_options
@click.option(
    "--directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Directory for the configuration, manifests, state and sockets of a trial run. Created if it does not exist.",
)
@click.option(
    "--sample",
    is_flag=True,
    help="With --directory, simulate a sample machine with 32 CPUs in two NUMA nodes. No process is pinned.",
)
@click.option(
    "--initial-config",
    "initial",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The configuration file to start with instead of the main one, unless it is missing or empty. "
    "The main file's drop-ins still apply, and a reload reads the main file.",
)
@click.option(
    "--fallback-config",
    "fallback",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The configuration file to use if the agent cannot start with the main one. An empty fallback file is ignored.",
)
@click.option("-v", "--verbose", is_flag=True, help="Also log debug messages, including those of libraries.")
def command(**options: Any) -> int:
    """Run the agent in the foreground.

    SIGTERM stops the agent; containers stay pinned. SIGHUP reloads the configuration.

    The log goes to standard error. It is text on a terminal and in the journal, and one JSON object per line everywhere else.
    To pass -v to the service or the chart, see `pinfold docs troubleshooting`.

    With --directory, the agent does not need root and manages only its own cgroup. The other commands find it automatically,
    unless an installed agent is running. Among several such agents, they choose the one that started last. A command that
    changes such an agent names it on standard error.

    \b
    Examples:
      pinfold run
      pinfold run --config ./config.yaml --set state.directory=/tmp/pinfold
      pinfold run --directory ./try --sample
    """
    return run_agent(**options)
