"""The agent on a full or read-only disk: unsaved decisions are not acknowledged, and it recovers automatically."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.agents import Agent, pod_text, running

pytestmark = pytest.mark.real


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 256 KiB at `tmp_path/disk`."""
    disk = tmp_path / "disk"
    disk.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=256k,mode=0700", "pinfold-test", str(disk)],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        pytest.skip(f"cannot mount a small file system: {done.stderr.strip()}")
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)


def fill_disk(disk: Path) -> Path:
    ballast = disk / "ballast"
    with contextlib.suppress(OSError), ballast.open("wb", buffering=0) as stream:
        while True:
            stream.write(b"\0" * 4096)
    return ballast


def remount(disk: Path, mode: str) -> None:
    subprocess.run(["mount", "-o", f"remount,{mode}", str(disk)], check=True)


def pod_names(agent: Agent) -> list[str]:
    return [pod["name"] for pod in agent.status()["pods"]]


def test_allocations_do_not_change_while_disk_is_full(tmp_path: Path, small_disk: Path) -> None:
    with running(tmp_path / "agent", state={"directory": str(small_disk / "state")}) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        ballast = fill_disk(small_disk)
        agent.manifest("b", pod_text("b", "2"))
        agent.remove("a")
        status = agent.until(lambda status: not status["ready"])
        assert [pod["name"] for pod in status["pods"]] == ["a"], "neither the grant nor the release happened"
        problem = status["problems"][0]  # the low space may follow as a second one
        assert str(small_disk / "state") in problem
        assert "No space left" in problem
        ballast.unlink()
        agent.until(lambda status: status["ready"] and [pod["name"] for pod in status["pods"]] == ["b"])
        agent.kill()
        agent.start()
        assert pod_names(agent) == ["b"]


def test_pod_admission_waits_while_disk_is_read_only(tmp_path: Path, small_disk: Path) -> None:
    with running(tmp_path / "agent", state={"directory": str(small_disk / "state")}) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        remount(small_disk, "ro")
        agent.manifest("b", pod_text("b", "2"))
        status = agent.until(lambda status: not status["ready"])
        assert [pod["name"] for pod in status["pods"]] == ["a"]
        remount(small_disk, "rw")
        agent.until(lambda status: status["ready"] and len(status["pods"]) == 2)


def test_persistent_disk_error_is_logged_once(tmp_path: Path, small_disk: Path) -> None:
    with running(tmp_path / "agent", state={"directory": str(small_disk / "state")}) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        fill_disk(small_disk)
        agent.manifest("b", pod_text("b", "2"))
        agent.until(lambda status: not status["ready"])
        for _ in range(20):
            agent.control.call("look", {})
        agent.until_logged("state failed")
        assert agent.log().count("state failed") == 1


def test_idle_node_is_not_ready_while_state_cannot_be_saved(tmp_path: Path, small_disk: Path) -> None:
    with running(tmp_path / "agent", state={"directory": str(small_disk / "state")}) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        remount(small_disk, "ro")
        agent.until(lambda status: not status["ready"])
        remount(small_disk, "rw")
        agent.until(lambda status: bool(status["ready"]))
        state = small_disk / "state" / "pinfold_state"
        state.unlink()
        agent.until(lambda status: state.exists())
        assert pod_names(agent) == ["a"]
