"""The options and the help of `pinfold gather`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import add_config_options, add_socket_option
lazy from pinfold.commands.gather import run_gather


@click.command()
@click.option(
    "-o",
    "--output",
    type=click.Path(path_type=Path),
    help="The archive to create.  [default: pinfold-gather-TIME.tar.gz]",
)
@add_config_options
@add_socket_option
@click.option(
    "--max-bytes",
    type=click.IntRange(min=1 << 16),
    default=16 << 20,
    show_default=True,
    help="Maximum size of the bundle before compression.",
)
@click.option("--no-redact", is_flag=True, help="Keep the names of pods, namespaces and containers.")
def command(**options: Any) -> int:
    """Collect a support bundle with the machine's topology, the configuration, the state and recent decisions.

    The names of pods, namespaces and containers are replaced with pseudonyms. Labels and annotations are omitted, except
    those that affect the choice of CPUs. `pinfold replay --check`, `pinfold topology --sysroot` and `pinfold explain --sysroot`
    can read the bundle. The agent does not need to be running.

    \b
    Examples:
      pinfold gather
      pinfold gather -o /tmp/support.tar.gz --no-redact
    """
    return run_gather(**options)
