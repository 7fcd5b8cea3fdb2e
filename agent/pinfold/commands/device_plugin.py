"""The `pinfold device-plugin` command. It reads no configuration, so that it also starts if that is invalid."""

from pathlib import Path
lazy import asyncio

import click

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.parts.device_plugin.directory import DEFAULT_DIRECTORY, PluginDirectory
lazy from pinfold.parts.device_plugin.process import PluginProcess
lazy from pinfold.support.log import configure_logging
lazy from pinfold.support.process.service_manager import from_environment


@click.command()
@click.option(
    "--directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=DEFAULT_DIRECTORY,
    show_default=True,
    help="The kubelet's device plugin directory, as in the agent's devicePlugin.directory.",
)
@click.option(
    "--stop-timeout",
    type=click.IntRange(min=0, max=86400),
    default=10,
    show_default=True,
    metavar="SECONDS",
    help="How long to keep serving after SIGTERM if neither the agent nor another such process can take over.",
)
@click.option("--pod-uid", type=click.UUID, help="The UID of this process's pod, whose CPU weight the agent raises.")
def command(directory: Path, stop_timeout: int, pod_uid: object) -> int:
    """Advertise the agent's CPU tokens to the kubelet, also while the agent is down.

    The chart and pinfold-device-plugin.service run this command. See `pinfold docs device-plugin`.

    \b
    Example:
      pinfold device-plugin
    """
    configure_logging()
    process = PluginProcess(PluginDirectory(directory.absolute()), stop_timeout, str(pod_uid or ""))
    run_until_stopped()
    asyncio.run(process.run(on_started=lambda: from_environment().notify_ready("serving")))
    return 0
