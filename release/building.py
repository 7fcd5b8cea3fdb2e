"""What all builds share: their error, their commands and their output directory."""

import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[1]


class BuildError(Exception):
    """A build cannot start, or one of its commands failed. The message contains the command's output."""


def check_output_directory(output: Path) -> None:
    """Raise BuildError unless `output` is a writable directory, or can be created."""
    existing = next(each for each in (output, *output.absolute().parents) if os.path.lexists(each))
    if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
        raise BuildError(f"--output {output}: {existing} is not a writable directory")


def run(command: Sequence[str], directory: Path | None = None, environment: Mapping[str, str] | None = None) -> str:
    """Run a command and return its combined stdout and stderr.

    environment: the complete environment; None to inherit this process's.

    Raises BuildError if the command fails.
    """
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode:
        raise BuildError(f"{' '.join(command)} failed:\n{done.stdout}")
    return done.stdout
