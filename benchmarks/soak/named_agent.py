"""Runs the agent with instrumentation for the soak test.

It reports its number of allocated Python memory blocks on a signal. Unlike resident memory, that number is exact and reveals
a leak of a few hundred bytes per pod.
"""

import os
import signal
import sys
from pathlib import Path

from benchmarks.soak.troubles import TROUBLES, install_fault_injection
from pinfold.commands.cli import main

BLOCKS_FILE = "PINFOLD_SOAK_BLOCKS_FILE"  # environment variable: the file to which the block count is written
_WIDTH = 20  # fixed width, so that each count overwrites the previous one


def report_blocks_on_signal(path: Path) -> None:
    """Install a SIGUSR2 handler that writes the block count to `path`."""
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)

    def answer(number: int, frame: object) -> None:
        os.pwrite(file, str(sys.getallocatedblocks()).rjust(_WIDTH).encode(), 0)

    signal.signal(signal.SIGUSR2, answer)


def poll_blocks(pid: int, path: Path) -> int | None:
    """Signal the process to write its block count, and return the previous count; None if there is none yet.

    Raises OSError if the process does not exist.
    """
    text = path.read_text()
    os.kill(pid, signal.SIGUSR2)
    return int(text) if text else None


if __name__ == "__main__":
    report_blocks_on_signal(Path(os.environ[BLOCKS_FILE]))
    if TROUBLES in os.environ:
        install_fault_injection(Path(os.environ[TROUBLES]))
    main(sys.argv[1:])
