"""The options and the help of `pinfold release`."""

from typing import Any

import click

from pinfold.commands.common.options import (
    add_config_options,
    add_socket_option,
)
lazy from pinfold.commands.release import run_release


@click.command()
@click.option(
    "--plan", "mode", flag_value="plan", default="plan", help="Show the changes without applying them (default)."
)
@click.option("--apply", "mode", flag_value="apply", help="Apply the changes, and stop allocating exclusive CPUs.")
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
@add_socket_option
@add_config_options
def command(**options: Any) -> int:
    """Undo all CPU pinning: reset every container to all CPUs, all memory nodes and the CFS quota for its CPU limit.

    If the agent is running, it applies the changes and keeps its state, so that `pinfold pause --off` can pin the pods again.
    If no agent is running, the command reads the configuration and removes all of pinfold's cgroup and host settings itself,
    and its annotations of pods. Evicted services are started. The exit status is 1 if a cgroup could not be written.
    To remove pinfold and its pins from a host, use `pinfold uninstall`.

    With --config, the command acts on that file's agent, unless --socket or PINFOLD_SOCKET names another.

    If the state directory's disk is full, the command unpins nothing, and exits with 3.

    \b
    Examples:
      pinfold release --plan
      systemctl disable --now pinfold && pinfold release --apply
    """
    return run_release(**options)
