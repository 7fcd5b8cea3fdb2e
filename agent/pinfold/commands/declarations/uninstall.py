"""The options and the help of `pinfold uninstall`."""

from typing import Any

import click

from pinfold.commands.common.options import add_config_options
lazy from pinfold.commands.uninstall import run_uninstall


@click.command()
@click.option(
    "--plan", "mode", flag_value="plan", default="plan", help="Show the changes without applying them (default)."
)
@click.option("--apply", "mode", flag_value="apply", help="Apply the changes.")
@click.option(
    "--purge", is_flag=True, help="Also delete /etc/pinfold, your changes to the unit, and the group pinfold."
)
@click.option("--force", is_flag=True, help="Delete the state and the program even if another step fails.")
@click.option("--keep-unit", is_flag=True, hidden=True)  # for debian/prerm: a reinstalled agent starts again
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
@add_config_options
def command(**options: Any) -> int:
    """Remove pinfold from this host, without stopping any workload.

    The command stops the agent, unpins all services and containers, undoes host isolation and `pinfold host-services`, starts
    the services that an eviction has stopped, and deletes the state. It then deletes the unit and the program, unless they belong
    to the Debian package, whose removal runs this command. It also works if the agent hangs, or if the configuration or the
    state is damaged. The exit status is 1 if a step fails. Requires root.

    \b
    Examples:
      pinfold uninstall
      pinfold uninstall --apply --purge
    """
    return run_uninstall(**options)
