"""`pinfold uninstall`: removes pinfold, its pins and its changes from a host."""

import os
from collections.abc import Iterator
from pathlib import Path

from pinfold.commands.common.options import parse_config_overrides
from pinfold.errors import AgentError, BadInputError
from pinfold.model.text.plurals import format_count
from pinfold.support.file_types import exists
from pinfold.support.output import print_line, print_result
from pinfold.support.process.own_pod import own_pod_name
from pinfold.tools.installation.host import Host
from pinfold.tools.installation.removal import Removal
from pinfold.tools.installation.settings import find_config_file, read_config


def run_uninstall(
    mode: str, purge: bool, force: bool, keep_unit: bool, output: str, config: Path | None, flags: tuple[str, ...]
) -> int:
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
