import os
from functools import partial

import pytest

from pinfold.commands.checkpoint import importing
from pinfold.commands.common import agent_discovery
from pinfold.commands.run import command as run_command
from pinfold.config import load, misplaced
from tests.mistakes.verdicts import check_mistakes


@pytest.fixture(autouse=True)
def no_host(tmp_path, monkeypatch):
    """Keep the commands from the configuration, the agent and the kubelet of the machine that runs the tests."""
    monkeypatch.chdir(tmp_path)
    for module in (
        agent_discovery,
        importing,
        run_command,
        misplaced,
        load,
    ):  # lazy imports first, or they keep the patch
        monkeypatch.setattr(module, "DEFAULT_PATH", tmp_path / "etc/config.yaml")
    monkeypatch.setattr("pinfold.config.resolve.kubelet.settings.fetch_kubelet_configz", lambda config: b"")
    for name in ("CONTROL_SOCKET", "PODRESOURCES_SOCKET"):
        monkeypatch.setattr(agent_discovery, name, tmp_path / "missing.sock")
    for name in [name for name in os.environ if name.startswith(("PINFOLD_", "KUBE"))]:
        if name != "PINFOLD_TEST_DELAY_SEED":
            monkeypatch.delenv(name)
    monkeypatch.setenv("PINFOLD_SOCKET", str(tmp_path / "control.sock"))


@pytest.fixture
def long_tier(request):
    return "exhaustive" if request.config.getoption("--exhaustive") else "long"


@pytest.fixture(params=["default", pytest.param("long", marks=pytest.mark.long)])
def check(request, long_tier):
    """`check_mistakes` for the default sample, and for the next mistakes in the long tier."""
    return partial(check_mistakes, tier=long_tier if request.param == "long" else "default")
