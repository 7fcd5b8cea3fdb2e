"""Runs a guest script on a new virtual node, through one boot or several."""

import json
import os
import shutil
import sys
import warnings
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from release import PYTHON
from release.tree import build_wheel
from tests.node_vm.image import base_image
from tests.node_vm.machine import EmulatorCrashError, Hardware, Machine
from tests.systemd.cache import REPOSITORY, dependency_wheels, run

Seen = Mapping[str, Any]
TOOLS = {
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-img": "qemu-utils",
    "mmdebstrap": "mmdebstrap",
    "mke2fs": "e2fsprogs",
    "debugfs": "e2fsprogs",
}


def list_missing_prerequisites() -> str:
    """Return what this machine lacks to run a scenario, or ""."""
    absent = "; ".join(f"{tool} (apt-get install {name})" for tool, name in TOOLS.items() if shutil.which(tool) is None)
    return absent or ("" if os.geteuid() == 0 else "root, to make a root file system")


def build_job(directory: Path, checks: Iterable[str]) -> Path:
    """Return a new directory with the installed wheel, the shipped unit files and the guest's scripts.

    checks: those of the rotation whose steps the guest runs; see `guest.exhaustive`.
    """
    job = directory / "job"
    (job / "tests/harness").mkdir(parents=True)
    (directory / "wheel").mkdir()
    wheel = build_wheel(directory / "wheel")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--only-binary=:all:"]
    install += ["--no-index", f"--find-links={dependency_wheels(PYTHON)}"]
    run([*install, f"--target={job / 'site'}", str(wheel)])
    # The agent's sandbox cannot write bytecode. Without it, each start of an emulated agent compiles for minutes.
    run([sys.executable, "-m", "compileall", "-q", "-j0", "-d", "/opt/pinfold/site", str(job / "site")])
    for name in ("systemd", "tests/node_vm", "tests/programs", "tests/twin"):
        shutil.copytree(REPOSITORY / name, job / name)
    shutil.copy(REPOSITORY / "tests/harness/waiting.py", job / "tests/harness")
    (job / "checks").write_text(" ".join(checks))
    return job


def run_scenario(
    script: str,
    pinfold_job: Path,
    directory: Path,
    files: Iterable[Path] = (),
    boots: Sequence[str] = ("", ""),
    guides: Mapping[str, Sequence[str]] | None = None,
    hardware: Hardware | None = None,
) -> Seen:
    """Run a guest script on a new virtual node, and return the result of each step by name.

    The guest's output is under the key `logs`, the seconds of each boot and step under `durations`, and the traceback of a
    failed step under `error`.

    script: a module of this package that calls `guest.run_steps`.
    files: files and directories that are copied to /job.
    boots: the additional kernel arguments of each boot.
    guides: blocks of commands by name, which the guest reads with `guest.guide_blocks`.
    """
    job = shutil.copytree(pinfold_job, directory / "job")
    (job / "out").mkdir()
    (job / "run.sh").write_text(f"cd /job && exec python3 -u -m tests.node_vm.{script}\n")
    (job / "guides.json").write_text(json.dumps(guides or {}))
    for file in files:
        if file.is_dir():
            shutil.copytree(file, job / file.name, symlinks=True)
        else:
            shutil.copy(file, job)
    try:
        return _boot(job, directory / "machine", boots, hardware)
    except EmulatorCrashError as error:
        warnings.warn(f"the emulator crashed; retrying once: {error}", stacklevel=1)
        return _boot(job, directory / "retry", boots, hardware)


def _boot(job: Path, directory: Path, boots: Sequence[str], hardware: Hardware | None) -> Seen:
    directory.mkdir()
    machine = Machine(base_image(), job, directory, hardware or Hardware())
    seen: dict[str, Any] = {"logs": "", "durations": {}}
    for boot, arguments in enumerate(boots, start=1):
        machine.boot(arguments)
        out = machine.out()
        seen["logs"] += f"=== boot {boot} ===\n{(out / 'log').read_text(errors='replace')}"
        (directory / "logs").write_text(seen["logs"])
        if not (out / f"{boot}.json").exists():
            pytest.fail(f"boot {boot} left no results\n{seen['logs']}")
        results = json.loads((out / f"{boot}.json").read_text())
        seen |= results["seen"]
        seen["durations"] |= results["durations"]
        if "error" in seen:
            break
    return seen


def step(everything: Seen, name: str) -> Seen:
    """Return the result of a step. Fails the test if this step or an earlier one failed."""
    if name not in everything:
        pytest.fail(f"step {name} did not complete:\n{everything.get('error', 'its check is not selected')}")
    seen: Seen = everything[name]
    return seen
