"""`pinfold gather`: collects a support bundle."""

import time
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
lazy import secrets
lazy import shlex

import click
from click.core import ParameterSource

from pinfold import __version__
from pinfold.commands.common.options import add_config_options, add_socket_option, parse_config_overrides
from pinfold.support.display.terminal_text import unwrapped
from pinfold.support.output import print_line
lazy from pinfold.commands.common.agent_discovery import find_config
lazy from pinfold.config.load import load
lazy from pinfold.support.process.own_pod import own_pod_name
lazy from pinfold.tools.support_bundle.archive import SupportArchive
lazy from pinfold.tools.support_bundle.collector import BundleCollector
lazy from pinfold.tools.support_bundle.redaction import Redaction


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
def command(
    output: Path | None, config: Path | None, flags: tuple[str, ...], socket: Path, max_bytes: int, no_redact: bool
) -> int:
    """Collect a support bundle with the machine's topology, the configuration, the state and recent decisions.

    The names of pods, namespaces and containers are replaced with pseudonyms. Labels and annotations are omitted, except
    those that affect the choice of CPUs. `pinfold replay --check`, `pinfold topology --sysroot` and `pinfold explain --sysroot`
    can read the bundle. The agent does not need to be running.

    \b
    Examples:
      pinfold gather
      pinfold gather -o /tmp/support.tar.gz --no-redact
    """
    now = datetime.now(UTC)
    path = output or Path(f"pinfold-gather-{now:%Y%m%d-%H%M%S}.tar.gz")
    loaded = load(find_config(config), parse_config_overrides(flags))
    origin = click.get_current_context().get_parameter_source("socket")
    if origin is ParameterSource.DEFAULT or (origin is ParameterSource.ENVIRONMENT and (config or flags)):
        socket = Path(loaded.config.control.socket)
    archive = SupportArchive(max_bytes)
    collector = BundleCollector(archive, loaded.config, None if no_redact else Redaction(secrets.token_bytes(32)))
    collector.collect(socket)
    about = {"pinfold": __version__, "time": now.isoformat(timespec="seconds"), "redacted": not no_redact}
    contents = archive.write(path, about, int(time.time()))
    files = contents["files"]
    assert isinstance(files, Mapping)
    print_line(f"{path}: {len(files)} files{'' if no_redact else ', names redacted'}")
    for name, why in archive.left_out.items():
        print_line(f"skipped {name}: {why}")
    if (pod := own_pod_name()) is not None:
        namespace, pod_name = pod
        source, target = shlex.quote(str(path.resolve())), shlex.quote(path.name)
        print_line(
            unwrapped(f"to download it: kubectl -n {namespace} exec {pod_name} -c pinfold -- cat {source} > {target}")
        )
    return 0
