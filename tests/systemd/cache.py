"""Builds the root file system, the interpreter and wheels for tests that boot a system, and caches them outside the repository.

Each cache directory is named after its build recipe, so a changed recipe causes a new build. The cache can be deleted at any
time; it is then rebuilt.
"""

import contextlib
import fcntl
import hashlib
import os
import platform
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from release import interpreter
from release.tree import PLATFORMS, compile_bytecode, download, requirements

REPOSITORY = Path(__file__).resolve().parents[2]
BUILD_SECONDS = 900.0  # on a busy machine with a slow mirror
# The default has systemd 252, the oldest that docs/guides/systemd.md promises.
SUITE = os.environ.get("PINFOLD_TEST_SUITE", "bookworm")
DEBIAN_PYTHON = {"bookworm": "3.11", "trixie": "3.13"}[SUITE]  # it runs workloads and earlier releases
BARE_PACKAGES = ("systemd", "systemd-sysv", "ca-certificates")
PACKAGES = ("systemd", "systemd-sysv", "python3", "python3-venv", "curl")
# A killed build must leave no mounts: it binds the host's /dev/shm, which the next build would empty.
MMDEBSTRAP = ("unshare", "--mount", "mmdebstrap")
OPTIONS = (
    "--variant=minbase",
    '--aptopt=Apt::Install-Recommends "false"',
    *(f"--dpkgopt=path-exclude=/usr/share/{unread}/*" for unread in ("man", "doc", "locale")),
)


def cache_directory() -> Path:
    """Return the cache directory: $XDG_CACHE_HOME/pinfold-tests, by default below ~/.cache."""
    base = os.environ.get("XDG_CACHE_HOME")
    return (Path(base) if base else Path.home() / ".cache") / "pinfold-tests"


def root_file_system(suite: str = SUITE, packages: tuple[str, ...] = PACKAGES) -> Path:
    """Return a cached Debian root file system with these packages installed. Callers must not modify it."""
    recipe = (*OPTIONS, f"--include={','.join(packages)}", suite)

    def build(directory: Path) -> None:
        run([*MMDEBSTRAP, *recipe, str(directory)])

    return kept("rootfs", recipe, build)


def packaged_python() -> Path:
    """Return the prefix of the interpreter that the Debian package and the bundle bring, without site-packages."""
    machine = platform.machine()
    recipe = (machine, interpreter.LOCK.read_text(), Path(interpreter.__file__).read_text())

    def build(directory: Path) -> None:
        interpreter.install(directory, machine)
        compile_bytecode(directory)

    return kept("interpreter", recipe, build)


def dependency_wheels(python: str) -> Path:
    """Return a directory with the wheels of pinfold's dependencies for a version of Python, for `pip --find-links`."""
    wanted, machine = requirements(), platform.machine()
    recipe = (python, machine, *PLATFORMS, *wanted)

    def build(directory: Path) -> None:
        directory.mkdir()
        download(wanted, directory, python, machine)

    return kept("wheels", recipe, build)


def cached_path(kind: str, recipe: tuple[str, ...]) -> Path:
    """Return the cache path for this kind of artifact and build recipe. It exists only after a complete build."""
    key = hashlib.sha256("\n".join(recipe).encode()).hexdigest()[:16]
    return cache_directory() / f"{kind}-{key}"


def kept(kind: str, recipe: tuple[str, ...], build: Callable[[Path], None]) -> Path:
    """Return the cached directory for this kind and recipe, calling `build` to fill it if it is missing."""
    path = cached_path(kind, recipe)
    path.parent.mkdir(parents=True, exist_ok=True)
    with _alone(path.with_suffix(".lock")):
        if not path.is_dir():
            new = path.with_suffix(".new")
            shutil.rmtree(new, ignore_errors=True)  # of a build that was cut off
            build(new)
            new.rename(path)
    return path


@contextlib.contextmanager
def memory_directory() -> Iterator[Path]:
    """Mount a temporary tmpfs for images, because deleting their files from some disks takes minutes.

    Skips the test if it is not run as root.
    """
    if os.geteuid() != 0:
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory(prefix="pinfold-test-") as name:
        if subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", name], check=False).returncode:
            pytest.skip("needs permission to mount a tmpfs")
        try:
            yield Path(name)
        finally:
            run(["umount", "--lazy", name])


@contextlib.contextmanager
def _alone(lock: Path) -> Iterator[None]:
    with lock.open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        yield


def run(command: list[str]) -> None:
    """Run a command, and fail with its output if it does not succeed."""
    done = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=BUILD_SECONDS,
        check=False,
    )
    assert done.returncode == 0, f"{' '.join(command)}:\n{done.stdout}"
