"""Runs the Python example of docs/reference/api.md against a real agent."""

import subprocess
import sys
from pathlib import Path

import grpc
import pytest

from pinfold.client import connect, watch
from tests.docs.pages import ROOT, fenced
from tests.harness.agents import PATIENCE_SECONDS, pod_text, running


def test_python_example_prints_the_agents_pods(tmp_path: Path) -> None:
    (program,) = fenced(ROOT / "docs/reference/api.md", "python")
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        shown = program.replace("connect()", f"connect({str(tmp_path / 'node.sock')!r})") + "        break\n"
        done = subprocess.run(
            [sys.executable, "-c", shown], capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
        )
    assert done.returncode == 0, done.stderr
    assert done.stdout.rstrip().endswith("['a']")


def test_watch_logs_the_path_of_an_unreachable_socket(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with connect(tmp_path / "node.sock") as node, pytest.raises(grpc.RpcError):
        next(watch(node, patience_seconds=1))
    (message,) = caplog.messages
    assert str(tmp_path / "node.sock") in message
