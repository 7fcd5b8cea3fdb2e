"""The options and the help of `pinfold doctor`."""

from typing import Any

import click

from pinfold.commands.common.options import add_config_options
from pinfold.support.output import add_output_option
lazy from pinfold.commands.doctor import run_doctor


@click.command()
@add_config_options
@add_output_option()
def command(**options: Any) -> int:
    """Check whether pinfold can run on this node, and diagnose problems.

    The command changes nothing and does not need a running agent. It shows every error and warning of `pinfold config check`.
    If an agent is running, the command also lists its problems and those of its pods. It shows the agent's version, and warns
    if its own differs, as after an upgrade without a restart.

    The exit status is 1 if a check fails, or if the agent cannot start, has crashed, hangs or is not ready. Warnings do not
    affect it. An agent that was stopped, or has never run, is not a failure. Without systemd, a crashed agent can look stopped.

    After a failed start, the command shows the agent's own error, which stays in `pinfold_state.failure` in the state
    directory until a start succeeds. It waits 20 seconds for an agent that hangs.

    \b
    Examples:
      pinfold doctor
      pinfold doctor --config ./config.yaml -o json
    """
    return run_doctor(**options)
