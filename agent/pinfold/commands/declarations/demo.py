"""The options and the help of `pinfold demo`."""

from typing import Any

import click

lazy from pinfold.commands.demo.command import run_demo


@click.command()
def command(**options: Any) -> int:
    """Run a short demo of pinning, a restart, PodResources, resizes and queues.

    The demo starts the real agent, first on this machine and then on a sample machine with two sockets. It does not require
    root, and keeps its files in a temporary directory. If you have permission to write cgroups, it also starts two processes
    and shows how their CPU affinity changes.

    \b
    Example:
      pinfold demo
    """
    return run_demo(**options)
