"""The options and the help of `pinfold config`."""

from typing import Any

import click

from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import (
    add_config_options,
    add_sample_option,
    add_socket_option,
    add_sysroot_option,
)
from pinfold.support.output import add_output_option
lazy from pinfold.commands.config.command import run_check, run_show_config, run_show_kubelet
lazy from pinfold.commands.config.reload import run_reload


@click.group(cls=CommandGroup)
def command() -> None:
    """Check, show or reload the configuration.

    \b
    Example:
      pinfold config check --config ./config.yaml
    """


@command.command("show")
@add_config_options
@click.option("--changed", is_flag=True, help="Show only values that differ from the defaults.")
@add_output_option()
def show_config(**options: Any) -> int:
    """Show the effective configuration, with the origin of every value.

    \b
    Examples:
      pinfold config show --config ./config.yaml
      pinfold config show --changed
    """
    return run_show_config(**options)


@command.command()
@add_config_options
@add_sysroot_option
@add_sample_option
def check(**options: Any) -> int:
    """Check whether the agent would start with this configuration, on this machine or on a sysfs capture.

    The check also fails if the agent would ignore a setting or a file, for example because its name is misspelt.
    It warns of valid settings that are probably mistakes, such as a key whose feature is off. It also lists the files that it
    has read, each value that a later file overrides, and each path that is relative or does not exist.

    Without --sysroot and --sample, the configured sockets, groups, certificates, cgroups and directories are also checked.
    Whether the ports and sockets are free is checked only if no agent is running. Nothing is changed.

    With --sysroot, the kubelet's settings are read from the capture, if it has them. Paths in kubeletConfig and
    kubeletConfigDir still refer to this machine.

    \b
    Example:
      pinfold config check --config ./config.yaml
    """
    return run_check(**options)


@command.command("kubelet")
@add_config_options
def show_kubelet(**options: Any) -> int:
    """Show the effective settings of this node's kubelet that pinfold uses, and where they were found.

    The output is a KubeletConfiguration that you can pass to `checkpoint import --kubelet-config`.

    \b
    Example:
      pinfold config kubelet
    """
    return run_show_kubelet(**options)


@click.command()
@add_socket_option
def reload(**options: Any) -> int:
    """Make the running agent reload its configuration files.

    The command lists the keys that were applied, those that need a restart, and the agent's problems. If the files are invalid,
    it prints the error. The previous configuration then stays in effect, and the agent is not ready until a reload succeeds.

    \b
    Example:
      pinfold config reload
    """
    return run_reload(**options)


command.add_command(reload)
