"""A running agent on a failing disk, or killed at each file operation: rollback, readiness and automatic recovery."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from pinfold.checkpoints.formats.state import decode
from pinfold.daemon.control.client import RemoteError
from pinfold.model.state import State
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text, running
from tests.harness.files import remove_atomically

pytestmark = pytest.mark.long


@contextmanager
def agent_with_faulty_disk(directory: Path) -> Iterator[tuple[Agent, Path]]:
    """Run an agent with one pod, and return it with the file that controls its disk faults."""
    faults = directory / "faults"
    launcher = ("-m", "tests.harness.faulty_agent", str(faults))
    with launched(Agent(directory / "agent", {"node": {"root": str(TWO_SOCKETS)}}, launcher=launcher)) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        yield agent, faults


def set_disk_fault(faults: Path, text: str) -> None:
    new = faults.with_suffix(".new")
    new.write_text(text)
    new.rename(faults)


@pytest.mark.parametrize(
    ("fault", "shown"),
    [
        ("write EIO", "cannot write the new state: Input/output error"),
        ("write-rest ENOSPC", "cannot write the new state: No space left on device"),
        ("fsync EIO", "cannot write the new state: Input/output error"),
        ("rename EIO", "cannot back up the previous state: Input/output error"),
        ("open EACCES", "cannot open the state directory: Permission denied"),
        ("link EACCES", "cannot back up the previous state: Permission denied"),
        ("open EROFS", "cannot open the state directory: Read-only file system"),
    ],
)
def test_unsaved_decision_is_rolled_back(tmp_path: Path, fault: str, shown: str) -> None:
    with agent_with_faulty_disk(tmp_path) as (agent, faults):
        before = agent.status()
        stored = (agent.state / "pinfold_state").read_bytes()
        set_disk_fault(faults, fault)
        agent.remove("a")
        agent.manifest("b", pod_text("b", "2"))
        status = agent.until(lambda status: not status["ready"])
        assert (status["pods"], status["generation"]) == (before["pods"], before["generation"])
        (problem,) = status["problems"]
        assert shown in problem
        assert str(agent.state) in problem
        assert (agent.state / "pinfold_state").read_bytes() == stored
        set_disk_fault(faults, "")
        agent.until(lambda status: status["ready"] and [pod["name"] for pod in status["pods"]] == ["b"])
        agent.until_logged('"state failed"')
        assert agent.log().count('"state failed"') == 1


def test_reload_and_release_commands_complete_after_hung_disk_recovers(tmp_path: Path) -> None:
    with agent_with_faulty_disk(tmp_path) as (agent, faults):
        set_disk_fault(faults, "fsync hang")
        agent.config["reservedSystemCPUs"] = "0,2"
        agent.write_config()
        agent.hang_up()
        assert agent.until(lambda status: not status["ready"])["cpus"]["reserved"] == "0"
        with pytest.raises(RemoteError, match="accepted, but not applied yet"):
            agent.control.call("release", {"apply": True})
        set_disk_fault(faults, "")
        status = agent.until(lambda status: status["ready"])
        assert (status["cpus"]["reserved"], status["released"]) == ("0,2", True)
        assert (str(stored(agent).policy.reserved_cpus), (agent.state / "mode").read_text()) == ("0,2", "released\n")


def test_agent_recovers_when_deleted_state_directory_is_recreated(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        before = agent.until_pod("a")
        remove_atomically(agent.state)
        agent.manifest("b", pod_text("b", "2"))
        status = agent.until(lambda status: not status["ready"])
        assert status["pods"] == before["pods"]
        assert str(agent.state) in status["problems"][0]
        assert "recreate the state directory" in status["problems"][0]
        agent.state.mkdir(mode=0o700)
        agent.until(lambda status: status["ready"] and len(status["pods"]) == 2)
        agent.kill()
        agent.start()
        assert sorted(agent.cpus()) == ["a", "b"]


def test_agent_starts_despite_failing_disk(tmp_path: Path) -> None:
    with agent_with_faulty_disk(tmp_path) as (agent, faults):
        held = agent.cpus()
        agent.kill()
        agent.config["reservedSystemCPUs"] = "0-1"  # the state would have to be fitted to it
        set_disk_fault(faults, "fsync EIO")
        agent.start()
        status = agent.until(lambda status: not status["ready"])
        assert "Input/output error" in status["problems"][0]
        assert agent.cpus() == held
        set_disk_fault(faults, "")
        agent.until(lambda status: "repair" in "".join(status["problems"]))
        assert agent.cpus() == held


@pytest.mark.parametrize(
    "places",
    [pytest.param(range(0, 17, 4), id="some"), pytest.param(range(17), id="all", marks=pytest.mark.exhaustive)],
)
def test_agent_killed_during_a_write_resumes_from_old_or_new_state(tmp_path: Path, places: range) -> None:
    with agent_with_faulty_disk(tmp_path) as (agent, faults):
        names = {"a"}
        for place in places:
            before = stored(agent)
            set_disk_fault(faults, f"kill {place}")
            agent.manifest(f"p{place}", pod_text(f"p{place}", "1"))
            assert agent.process is not None
            agent.process.wait(30)
            set_disk_fault(faults, "")
            found = stored(agent)
            after = names | {f"p{place}"}
            assert found == before or {record.pod.name for record in found.pods.values()} == after
            agent.start()
            agent.until(lambda status: {pod["name"] for pod in status["pods"]} == after)  # noqa: B023 - waits here
            now = stored(agent)
            assert all(now.grants.cpu.entries[uid] == before.grants.cpu.entries[uid] for uid in before.pods)
            names = after


def stored(agent: Agent) -> State:
    return decode((agent.state / "pinfold_state").read_bytes())
