from __future__ import annotations

import pytest

from agent.config import load, misplaced


@pytest.fixture(autouse=True)
def no_host(tmp_path, monkeypatch):
    """Keep the commands from the configuration and the kubelet of the machine that runs the tests."""
    monkeypatch.chdir(tmp_path)
    for module in (load, misplaced):
        monkeypatch.setattr(module, "DEFAULT_PATH", tmp_path / "etc/config.yaml")
    monkeypatch.setattr("agent.setup.kubelet.settings.fetch_kubelet_configz", lambda config: b"")
