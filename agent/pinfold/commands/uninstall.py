"""`pinfold uninstall`: removes pinfold, its pins and its changes from a host."""

import os
from collections.abc import Iterator
from pathlib import Path

import click

from pinfold.commands.common.options import add_config_options, parse_config_overrides
from pinfold.errors import AgentError, BadInputError
from pinfold.support.output import print_line, print_result
lazy from pinfold.model.text.plurals import format_count
lazy from pinfold.support.file_types import exists
lazy from pinfold.support.process.own_pod import own_pod_name
lazy from pinfold.tools.installation.host import Host
lazy from pinfold.tools.installation.removal import Removal
lazy from pinfold.tools.installation.settings import find_config_file, read_config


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
def command(
    mode: str, purge: bool, force: bool, keep_unit: bool, output: str, config: Path | None, flags: tuple[str, ...]
) -> int:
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
    if own_pod_name() is not None:
        raise BadInputError("this agent runs in a pod", hint="use `helm uninstall`; see `pinfold docs upgrade`")
    if config is not None and not exists(config):
        raise BadInputError(f"{config}: no such file", hint="omit --config to use the installed configuration")
    if os.geteuid() != 0:
        raise AgentError("only root can read the state and change the host", hint="run the command as root")
    host = Host()
    values, is_complete = read_config(config or find_config_file(host), parse_config_overrides(flags))
    removal = Removal(
        host=host,
        config=values,
        is_config_complete=is_complete,
        apply=mode == "apply",
        purge=purge,
        force=force,
        keep_unit=keep_unit,
        report=lambda text: print_line(text) if output == "text" else None,
    )
    if not is_complete:
        removal.notes.append(
            "the configuration is invalid, so default paths were used for the keys that cannot be read"
        )
    removal.run()
    result = {"applied": removal.apply, "changes": removal.changes, "failed": removal.failed, "notes": removal.notes}
    print_result(output, result, _summarize(removal))
    return 1 if removal.failed else 0


def _summarize(removal: Removal) -> Iterator[str]:
    yield from (f"note: {note}" for note in removal.notes)
    yield from (f"FAILED to {step}: {why}" for step, why in removal.failed.items())
    count = format_count(len(removal.changes), "change")
    if not removal.apply:
        yield f"{count} planned; nothing was changed (add --apply to remove pinfold)"
    elif not removal.failed:
        yield f"pinfold is removed: {count}"
    elif removal.force:
        yield "pinfold is removed, except for the failed steps; a reboot resets all cgroups and CPU affinities"
    else:
        yield "pinfold is not completely removed; fix the errors and repeat the command, or add --force"
