"""Runs a guide's commands in a copy of the checkout."""

import subprocess
from pathlib import Path

from tests.systemd.cache import BUILD_SECONDS


def shell(commands: str) -> list[str]:
    # Other commands find a trial agent through a link in the cache directory.
    setup = 'export PIP_CACHE_DIR="${PIP_CACHE_DIR:-$HOME/.cache/pip}" XDG_CACHE_HOME="$PWD/../cache"'
    return ["bash", "-euo", "pipefail", "-c", f"{setup}\n{commands}"]


def run_in_clone(commands: str, clone: Path) -> str:
    done = subprocess.run(
        shell(commands), cwd=clone, capture_output=True, text=True, timeout=BUILD_SECONDS, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
