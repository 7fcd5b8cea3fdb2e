"""Installs this checkout and the previous release in the same way, and runs their commands."""

import compileall
import shutil
import subprocess
import sys
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.harness.baseline import checkout
from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import WrongResultError
from pinfold import __version__
from tests.release.earlier import PREVIOUS, find_import_root, find_package

TIMEOUT_SECONDS = 600.0  # allows for a busy machine


@dataclass(frozen=True, slots=True)
class Side:
    """An installed source tree. Its commands get only `environment`, whose paths are all in `home`."""

    version: str
    home: Path
    environment: Mapping[str, str]

    def run(self, *command: str | Path, statuses: Sequence[int] = (0,), shows: str = "", **variables: str) -> str:
        """Run a command and return its output. Raises WrongResultError unless it ends and prints as expected."""
        done = subprocess.run(
            command,
            env={**self.environment, **variables},
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        if done.returncode not in statuses or shows not in done.stdout:
            raise WrongResultError(
                f"{self.version}: `{' '.join(map(str, command))}` must exit with {statuses} and show {shows!r}, "
                f"but exited with {done.returncode}: {done.stdout[-1500:]}{done.stderr[-1500:]}"
            )
        return done.stdout

    @contextmanager
    def serve(self, *command: str | Path, is_ready: Callable[[], bool]) -> Iterator[int]:
        """Run a server during the block, and yield its process ID once it is ready."""
        log, end = self.home / "server.log", time.monotonic() + TIMEOUT_SECONDS
        with log.open("wb") as stream:
            process = subprocess.Popen(
                command, env=self.environment, cwd=self.home, stdin=subprocess.DEVNULL, stdout=stream, stderr=stream
            )
        try:
            while not is_ready():
                if process.poll() is not None or time.monotonic() > end:
                    raise WrongResultError(f"{self.version}: the server is not ready: {log.read_text()[-2000:]}")
                time.sleep(0.1)
            yield process.pid
        finally:
            process.terminate()
            process.wait()


def install_current(home: Path) -> Side:
    """Install a copy of this checkout, so that later edits do not affect the run."""
    for name in ("agent", "benchmarks", "docs", "tests"):
        shutil.copytree(ROOT / name, home / "tree" / name, ignore=shutil.ignore_patterns("__pycache__"))
    for path in (ROOT / "pyproject.toml", *ROOT.glob("*.md")):
        shutil.copy(path, home / "tree")
    return _install(__version__, home)


def install_previous(home: Path) -> Side:
    """Install the previous release. Raises CannotRunError without the git history."""
    home.mkdir()
    checkout(home / "tree")
    return _install(PREVIOUS, home)


def _install(version: str, home: Path) -> Side:
    """Compile the tree and write its programs, as pip does."""
    tree, programs, temporary = home / "tree", home / "bin", home / "tmp"
    compileall.compile_dir(find_package(tree), quiet=2)
    programs.mkdir()
    temporary.mkdir()
    for name, entry_point in tomllib.loads((tree / "pyproject.toml").read_text())["project"]["scripts"].items():
        module, function = entry_point.split(":")
        script = f"#!{sys.executable}\nimport sys\nfrom {module} import {function}\nsys.exit({function}())\n"
        (programs / name).write_text(script)
        (programs / name).chmod(0o755)
    if kubectl := shutil.which("kubectl"):
        (programs / "kubectl").symlink_to(kubectl)
    environment = {
        "PATH": programs,
        "HOME": home,
        "TMPDIR": temporary,
        "PYTHONPATH": find_import_root(tree),
        "PINFOLD_SOCKET": home / "control.sock",
        "KUBECONFIG": home / "kubeconfig",
    }
    side = Side(version, home, {name: str(path) for name, path in environment.items()})
    side.run("pinfold", "--version", shows=version)
    return side
