"""The options and the help of `pinfold doctor`."""

from __future__ import annotations

from typing import Any

import click

from pinfold.commands.common.options import add_config_options
from pinfold.support.output import add_output_option


@click.command()
@add_config_options
@add_output_option()
def command(**options: Any) -> int:
    """Check whether pinfold can run on this node, and diagnose problems.

    The command changes nothing and does not need a running agent. It shows every error and warning of `pinfold config check`.
    If an agent is running, the command also shows its version, and lists its problems and those of its pods.

    The exit status is 1 if a check fails, or if the agent cannot start, has crashed, hangs or is not ready. Warnings do not
    affect it. An agent that was stopped, or has never run, is not a failure.

    Without systemd, three other agents look stopped too. The first was killed before it locked its state directory, or all of
    its sockets have been deleted since, as by a reboot. The second hangs before it has that lock, and was started with --set,
    with --directory or without a configuration file. The third failed its first start on a file that you can read, but its
    user cannot.

    \b
    Examples:
      pinfold doctor
      pinfold doctor --config ./config.yaml -o json
    """
    from pinfold.commands.doctor import run_doctor

    return run_doctor(**options)
