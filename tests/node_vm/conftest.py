"""Fixtures that all virtual node scenarios share."""

import os
from pathlib import Path

import pytest

from tests import rotation
from tests.node_vm.machine import accelerator
from tests.node_vm.scenario import Seen, build_job, list_missing_prerequisites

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
    if needs := list_missing_prerequisites():
        (pytest.fail if os.environ.get("CI") else pytest.skip)(f"needs {needs}")
    return build_job(tmp_path_factory.mktemp("job"), rotation.selected_checks(pytestconfig))


@pytest.fixture(autouse=True)
def _report_guest(everything: Seen, request: pytest.FixtureRequest) -> None:
    """Print the guest's logs, which pytest shows if the test fails, and keep its durations for the summary."""
    request.config.stash.setdefault(DURATIONS, {})[request.path.stem] = everything["durations"]
    print(everything["logs"])
