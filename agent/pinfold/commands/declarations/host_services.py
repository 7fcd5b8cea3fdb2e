"""The options and the help of `pinfold host-services`."""

from pathlib import Path
from typing import Any

import click

from pinfold.commands.common.options import add_config_options
lazy from pinfold.commands.host_services import run_host_services
lazy from pinfold.tools.installation.boot import isolate_before_services


@click.command()
@add_config_options
@click.option(
    "--plan", "mode", flag_value="plan", default="plan", help="Show the drop-in files without writing them (default)."
)
@click.option("--apply", "mode", flag_value="apply", help="Write the drop-in files.")
@click.option("--remove", "mode", flag_value="remove", help="Remove the drop-in files.")
@click.option("--at-boot", "mode", flag_value="boot", hidden=True)  # for pinfold-boot.service
@click.option(
    "--shared",
    is_flag=True,
    help="Also let host services use the CPUs of the current shared pool. Requires a running agent.",
)
@click.option(
    "--directory",
    type=click.Path(path_type=Path),
    default=Path("/etc/systemd"),
    help="The systemd configuration directory.  [default: /etc/systemd]",
)
@click.option("-o", "--output", type=click.Choice(["text", "json"]), default="text", help="Output format.")
def command(**options: Any) -> int:
    """Restrict this host's services, sessions and virtual machines to the reserved CPUs, using systemd drop-ins.

    On cgroup v2, this sets AllowedCPUs= for system.slice, user.slice, machine.slice and init.scope. On cgroup v1, it sets
    CPUAffinity= for PID 1. Pods and `pinfold exec` containers are not affected. The command is idempotent, and prints
    the commands that make its changes take effect.

    On cgroup v1, the change applies only to services that start after `systemctl daemon-reexec`. On cgroup v2, if a unit's own
    CPUs include no reserved CPU, its whole slice keeps them. The CPUs that --shared adds can still become exclusive later. In
    the agent's pod, the command can only print the drop-ins.

    \b
    Examples:
      pinfold host-services
      pinfold host-services --apply
      pinfold host-services --remove
    """
    if options["mode"] == "boot":
        return isolate_before_services()

    return run_host_services(**options)
