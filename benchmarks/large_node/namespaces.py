"""Runs the scenario in private mount, PID and network namespaces, where the node's paths and ports are free.

The host's cgroups and sockets are hidden there, and no process outlives the run.
"""

import compileall
import gc
import os
import pickle
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness.machine import ROOT
from benchmarks.harness.problems import CannotRunError, WrongResultError
from benchmarks.large_node.journal import JOURNAL, Kind, parse_journal
from benchmarks.large_node.kernel import CGROUPS
from benchmarks.large_node.options import Options, Variant
from benchmarks.large_node.replay import Step, replay
from benchmarks.large_node.scenario import run_scenario

LOG = "agent.log"
_HIDDEN = ("/run", "/var/lib", CGROUPS)
_UNSHARE = ("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")


def measure(options: Options, directory: Path) -> list[Step]:
    """Run the scenario, and leave the journal and the agent's log in the directory.

    Raises CannotRunError or WrongResultError.
    """
    run_in_namespaces(run_scenario, options, directory)
    entries = parse_journal((directory / JOURNAL.name).read_text())
    expected = {Kind.UNIT_SCAN, Kind.SYSTEMD_CALL}
    if options.variant is Variant.HOST_ISOLATION:
        expected.add(Kind.IRQ_READ)
    if unseen := expected - {entry.kind for entry in entries}:
        raise WrongResultError(f"even the agent's start recorded no {min(unseen)}, so that count would be meaningless")
    return replay(entries)


def run_in_namespaces(scenario: Callable[[Options, Path], None], options: Options, directory: Path) -> None:
    """Call a module's function with the options and the path for the agent's log. Raises the same errors as `measure`."""
    _check_prerequisites(ROOT, Path(sys.prefix), options.source, directory)
    compileall.compile_dir(options.source / "agent", quiet=2)  # as installed: a late import must not compile
    (directory / LOG).write_text("")
    command = [*_UNSHARE, sys.executable, "-m", __name__]
    child = subprocess.run(
        command, input=pickle.dumps((scenario, options, directory)), cwd=ROOT, capture_output=True, check=False
    )
    if child.returncode:
        log = (directory / LOG).read_text(errors="replace")
        raise WrongResultError(f"{child.stderr.decode()[-2000:]}\nThe agent's log ends with:\n{log[-2000:]}")


def _check_prerequisites(*needed_paths: Path) -> None:
    for program in ("unshare", "mount", "ip", "openssl"):
        if shutil.which(program) is None:
            raise CannotRunError(f"needs {program}")
    if subprocess.run([*_UNSHARE, "true"], capture_output=True, check=False).returncode:
        raise CannotRunError("needs root, to create namespaces")
    for path in needed_paths:
        if any(path.resolve().is_relative_to(hidden) for hidden in _HIDDEN):
            raise CannotRunError(f"needs {path} to be outside {', '.join(_HIDDEN)}")


def _run_inside() -> None:
    if os.getpid() != 1:
        sys.exit("this module runs only in its own namespaces; use `python -m benchmarks.large_node`")
    scenario, options, directory = pickle.load(sys.stdin.buffer)
    for path in _HIDDEN:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", path], check=True)
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # The simulation's own pauses would count as waits for the agent.
    gc.disable()
    sys.setswitchinterval(0.0005)
    try:
        scenario(options, directory / LOG)
    finally:
        shutil.copy(JOURNAL, directory)


if __name__ == "__main__":
    _run_inside()
