"""Command-line options that several commands share."""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from pinfold.commands.common.agent_discovery import find_control_socket, name_trial_agent, read_control_socket
from pinfold.commands.common.environment import SOCKET_VARIABLE
lazy from pinfold.config.load import resolve_dotted_key
lazy from pinfold.support.parsing.documents import DocumentError, read_yaml


class DetectedOption(click.Option):
    """An option whose default is searched for. Completion skips the search, which can load the configuration."""

    def get_default(self, ctx: click.Context, call: bool = True) -> Any:
        return None if ctx.resilient_parsing else super().get_default(ctx, call)


def add_config_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options `--config FILE` and `--set KEY=VALUE` to a command, as the parameters `config` and `flags`."""
    function = click.option(
        "--set", "flags", multiple=True, metavar="KEY=VALUE", help="Override a configuration value. May be repeated."
    )(function)
    return click.option(
        "--config", type=click.Path(path_type=Path), help="Configuration file.  [default: /etc/pinfold/config.yaml]"
    )(function)


def add_socket_option[F: Callable[..., Any]](function: F) -> F:
    """Add the option `--socket PATH` to a command, as the parameter `socket`.

    The option does not check access to the socket; a permission error is reported when the command connects.
    """
    return click.option(
        "--socket",
        type=click.Path(path_type=Path, readable=False),
        envvar=SOCKET_VARIABLE,
        cls=DetectedOption,
        default=find_control_socket,
        help=f"The agent's control socket.  [default: ${SOCKET_VARIABLE}, or auto-detected]",
    )(function)


def select_agent_to_change(socket: Path, config: Path | None = None, flags: tuple[str, ...] = ()) -> Path:
    """Return the control socket for a command that changes an agent, given the values of its options.

    `--socket` and PINFOLD_SOCKET come first, then the socket of `--config` or `--set`, and then the detected agent.
    Raises ConfigError.
    """
    if click.get_current_context().get_parameter_source("socket") is not ParameterSource.DEFAULT:
        return socket
    overrides = parse_config_overrides(flags)
    if config is not None or any(key.partition(".")[0] == "control" for key in overrides):
        return read_control_socket(config, overrides)
    name_trial_agent()
    return socket


def add_namespace_option[F: Callable[..., Any]](function: F) -> F:
    """Add the option `-n NAMESPACE` to a command, as the parameter `namespace`."""
    return click.option("-n", "--namespace", metavar="NAMESPACE", help="The namespace of the pods.")(function)


def add_sysroot_option[F: Callable[..., Any]](function: F) -> F:
    """Add the option `--sysroot` to a command, as the parameter `root`."""
    text = "Read the machine topology from a sysfs capture (directory or archive)."
    return click.option("--sysroot", "root", type=click.Path(path_type=Path), help=text)(function)


def add_sample_option[F: Callable[..., Any]](function: F) -> F:
    """Add the option `--sample` to a command, as the parameter `sample`."""
    text = "Use a sample machine with 32 CPUs in two NUMA nodes, as `pinfold run --sample` does."
    return click.option("--sample", is_flag=True, help=text)(function)


def require_finite(context: click.Context, option: click.Parameter, number: float) -> float:
    """Reject `nan` and `inf`, which click accepts as floats. Use it as the callback of an option."""
    if not math.isfinite(number):
        raise click.BadParameter(f"{number} is not a finite number")
    return number


def parse_config_overrides(flags: tuple[str, ...]) -> dict[str, Any]:
    """Parse `--set KEY=VALUE` options into values by dotted key.

    Values are parsed as YAML, so they can be numbers, lists or maps. String-typed keys take the value literally:
    `reservedSystemCPUs=0` is the string "0".

    Raises click.BadParameter if an option is malformed.
    """
    if not flags:
        return {}

    values: dict[str, Any] = {}
    for flag in flags:
        key, equals, text = flag.partition("=")
        if not equals or not all(key.split(".")):
            raise click.BadParameter(f"{flag!r} is not KEY=VALUE", param_hint="--set")
        if resolve_dotted_key(key)[1]:
            values[key] = text
            continue
        try:
            values[key] = read_yaml(text).value if text else ""
        except (DocumentError, UnicodeError) as error:
            raise click.BadParameter(
                f"{flag[:80]!r}: the value is not valid YAML: {error}", param_hint="--set"
            ) from error
    return values


def add_filename_option[F: Callable[..., Any]](function: F) -> F:
    """Add the option `-f FILE` to a command, as the parameter `files`."""
    return click.option(
        "-f",
        "--filename",
        "files",
        multiple=True,
        metavar="FILE",
        type=click.Path(path_type=Path, allow_dash=True),
        help="A manifest file, a directory of manifests, or - for standard input.",
    )(function)
