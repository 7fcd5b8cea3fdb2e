"""The `pinfold device-plugin` command. It reads no configuration, so that it also starts if that is invalid."""

import asyncio
from pathlib import Path

from pinfold.commands.common.lifetime import run_until_stopped
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.process import PluginProcess
from pinfold.support.log import configure_logging
from pinfold.support.process.service_manager import from_environment


def run_device_plugin(directory: Path, stop_timeout: int, pod_uid: object) -> int:
    run_until_stopped()
    configure_logging()
    process = PluginProcess(PluginDirectory(directory.absolute()), stop_timeout, str(pod_uid or ""))
    asyncio.run(process.run(on_started=lambda: from_environment().notify_ready("serving")))
    return 0
