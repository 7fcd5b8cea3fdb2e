"""`pinfold checkpoint migrate`: imports or exports a node's allocations when the kubelet restarts with new policies.

The command runs as a sidecar in the agent's pod. It retries after every failure instead of exiting, because containers
cannot be restarted while the kubelet is down. It never modifies pinfold's configuration, which the Helm chart manages.
"""

import signal
import threading
from pathlib import Path

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.options import add_config_options, parse_config_overrides
from pinfold.support.output import print_line
lazy from pinfold.config.load import load
lazy from pinfold.support.log import configure_logging
lazy from pinfold.tools.migration.controller import MigrationController, read_node_info

_POLL_SECONDS = 0.5


@click.command("migrate")
@click.option(
    "--ready-file",
    type=click.Path(path_type=Path),
    help="Create this file while the node is ready to be migrated, for a readiness probe.",
)
@add_config_options
def migrate_command(ready_file: Path | None, config: Path | None, flags: tuple[str, ...]) -> int:
    """Wait for the kubelet to restart with different policies, and migrate the allocations so that containers keep their CPUs.

    If the restart disables the kubelet's static policies, the kubelet's allocations are imported into pinfold. If the restart
    enables them, pinfold's allocations are exported to the kubelet. The agent is stopped during the conversion. The command
    runs until it receives SIGTERM. To run it on every node, set the Helm value migration.enabled.

    \b
    Example:
      pinfold checkpoint migrate --ready-file /tmp/ready
    """
    configure_logging(verbose=False)
    values = load(config, parse_config_overrides(flags)).config
    migration, stopping = (
        MigrationController(values, lambda: read_node_info(values), report=print_line),
        threading.Event(),
    )
    run_until_stopped()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    while not stopping.is_set():
        is_ready = migration.poll()
        if ready_file is not None and is_ready != ready_file.exists():
            (ready_file.touch if is_ready else ready_file.unlink)()
        stopping.wait(_POLL_SECONDS)
    return 0
