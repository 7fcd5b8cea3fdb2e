"""Fixtures that all virtual node scenarios share."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from release.bundle import build_wheel
from tests import rotation
from tests.node_vm.machine import accelerator
from tests.node_vm.scenario import Seen
from tests.systemd.cache import PYTHON, REPOSITORY, dependency_wheels, run

TOOLS = {
    "qemu-system-x86_64": "qemu-system-x86",
    "qemu-img": "qemu-utils",
    "mmdebstrap": "mmdebstrap",
    "mke2fs": "e2fsprogs",
    "debugfs": "e2fsprogs",
}
DURATIONS = pytest.StashKey[dict[str, dict[str, float]]]()  # scenario -> boot or step -> seconds


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    """Print how long each boot and each guest step took."""
    for scenario, durations in config.stash.get(DURATIONS, {}).items():
        terminalreporter.section(f"guest steps of {scenario}, with {' '.join(accelerator()[:2])}")
        for name, seconds in (*durations.items(), ("total", sum(durations.values()))):
            terminalreporter.line(f"{seconds:7.1f} s  {name}")


@pytest.fixture(scope="session")
def pinfold_job(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Path:
    """A directory with the installed wheel, the shipped unit files and the guest's scripts."""
    absent = "; ".join(f"{tool} (apt-get install {name})" for tool, name in TOOLS.items() if shutil.which(tool) is None)
    if needs := absent or ("" if os.geteuid() == 0 else "root, to make a root file system"):
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {needs}")
    job, wheel = tmp_path_factory.mktemp("job"), build_wheel(tmp_path_factory.mktemp("wheel"))
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", f"--find-links={dependency_wheels()}"]
    run([*install, f"--python-version={PYTHON}", "--only-binary=:all:", f"--target={job / 'site'}", str(wheel)])
    for name in ("systemd", "tests/node_vm", "tests/twin"):
        shutil.copytree(REPOSITORY / name, job / name)
    (job / "tests/support").mkdir()
    shutil.copy(REPOSITORY / "tests/support/waiting.py", job / "tests/support")
    (job / "checks").write_text(" ".join(rotation.selected_checks(pytestconfig)))  # see guest.exhaustive
    return job


@pytest.fixture(autouse=True)
def _report_guest(everything: Seen, request: pytest.FixtureRequest) -> None:
    """Print the guest's logs, which pytest shows if the test fails, and keep its durations for the summary."""
    request.config.stash.setdefault(DURATIONS, {})[request.path.stem] = everything["durations"]
    print(everything["logs"])
