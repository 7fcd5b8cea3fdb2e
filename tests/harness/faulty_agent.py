"""Runs the real agent with injected disk faults: `python -m tests.harness.faulty_agent FAULTS run ...`.

The file FAULTS is empty, or contains one of:
    OPERATION ERRNO    this operation always fails
    OPERATION hang     this operation blocks until the file changes
    kill N             SIGKILL before the N-th operation after the file was written
"""

import errno
import os
import signal
import sys
import time
from functools import partial
from pathlib import Path

from pinfold.checkpoints.store import StateStore
from pinfold.commands.cli import main
from pinfold.startup import run as assembly
from tests.harness.faults import Strike, StruckOps


def as_told(path: Path) -> Strike:
    counted = 0

    def strike(name: str, number: int) -> None:
        nonlocal counted
        what, _, value = (path.read_text() if path.exists() else "").partition(" ")
        if what == "kill":
            if counted == int(value):
                os.kill(os.getpid(), signal.SIGKILL)
            counted += 1
        elif what == name and value == "hang":
            while path.read_text() == f"{what} {value}":
                time.sleep(0.02)
        elif what == name:
            number = getattr(errno, value)
            raise OSError(number, os.strerror(number))

    return strike


if __name__ == "__main__":
    told = Path(sys.argv[1])
    vars(assembly)["StateStore"] = partial(StateStore, files=StruckOps(as_told(told)))
    main(sys.argv[2:])
