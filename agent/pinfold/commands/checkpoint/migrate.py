"""`pinfold checkpoint migrate`: imports or exports a node's allocations when the kubelet restarts with new policies.

The command runs as a sidecar in the agent's pod. It retries after every failure instead of exiting, because containers
cannot be restarted while the kubelet is down. It never modifies pinfold's configuration, which the Helm chart manages.
"""

import signal
import threading
from pathlib import Path

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.commands.common.options import parse_config_overrides
from pinfold.config.load import load
from pinfold.support.log import configure_logging
from pinfold.support.output import print_line
from pinfold.tools.migration.controller import (
    MigrationController,
    read_node_info,
)

_POLL_SECONDS = 0.5


def run_migrate(ready_file: Path | None, config: Path | None, flags: tuple[str, ...]) -> int:
    run_until_stopped()
    configure_logging(verbose=False)
    values = load(config, parse_config_overrides(flags)).config
    migration, stopping = (
        MigrationController(values, lambda: read_node_info(values), report=print_line),
        threading.Event(),
    )
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    while not stopping.is_set():
        is_ready = migration.poll()
        if ready_file is not None and is_ready != ready_file.exists():
            (ready_file.touch if is_ready else ready_file.unlink)()
        stopping.wait(_POLL_SECONDS)
    return 0
