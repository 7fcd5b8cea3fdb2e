"""The agent as a process: allocations for manifests, across restarts and kills."""

import json
import random
from pathlib import Path
from typing import Any

import pytest

from pinfold.daemon.control.client import RemoteError
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.support.servers.clients import client, names


def test_pods_are_added_and_removed_with_their_manifests(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.manifest("web", pod_text("web"))
        agent.until(lambda status: len(status["pods"]) == 2)
        assert agent.cpus() == {"db": "1,17"}
        agent.remove("db")
        status = agent.until(lambda status: len(status["pods"]) == 1)
        assert status["cpus"]["shared"] == "0-31"
        assert agent.stop() == 0
        agent.until_logged("all pins stay")


def test_nothing_reports_readiness_before_every_server_listens(tmp_path: Path) -> None:
    ports = {"http": {"port": reserve_port()}, "metrics": {"port": reserve_port()}}
    with launched(Agent(tmp_path, ports, launcher=[str(Path(__file__).with_name("probed_start.py"))])) as agent:
        lines = [line.removeprefix("probe ") for line in agent.log().splitlines() if line.startswith("probe ")]
    probes = [json.loads(line) for line in lines]
    listeners = ["http", "metrics", "control", "nodeService", "podResources"]
    assert [ready for listening, ready in probes if listening != listeners] == [[], [], []]
    assert probes[-1] == [listeners, ["systemd", "http", "metrics", "nodeService"]]


def test_invalid_manifest_is_reported_and_others_are_admitted(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", "kind: Pod\nmetadata: {name: [broken")
        agent.manifest("b", pod_text("b", "2"))
        status = agent.until(lambda status: len(status["pods"]) == 1 and bool(status["problems"]))
        assert "a.yaml" in status["problems"][0]
        assert status["ready"]


@pytest.mark.long(light=True)
def test_partially_written_manifest_keeps_its_pods(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until(lambda status: len(status["pods"]) == 1)
        agent.manifest("db", pod_text("db", "2")[:40])
        agent.until(lambda status: bool(status["problems"]))
        assert agent.cpus() == {"db": "1,17"}
        agent.manifest("db", pod_text("db", "2"))
        agent.until(lambda status: not status["problems"])
        assert agent.cpus() == {"db": "1,17"}


@pytest.mark.long(light=True)
def test_two_manifests_with_one_uid_are_distinguished_by_name(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2", uid="same"))
        agent.manifest("b", pod_text("b", "2", uid="same"))
        status = agent.until(lambda status: bool(status["refused"]))
        assert [(each["name"], each["reason"]) for each in status["refused"]] == [("b", "DuplicateUID")]
        assert "default/a" in status["refused"][0]["message"]
        assert agent.cpus() == {"a": "1,17"}


@pytest.mark.long(light=True)
def test_oversized_pod_rejection_reports_requested_and_available_cpus(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("huge", pod_text("huge", "64"))
        (refused,) = agent.until(lambda status: bool(status["refused"]))["refused"]
        assert refused["reason"] == "UnexpectedAdmissionError"
        assert "requested=64, available=31" in refused["message"]
        (answer,) = agent.control.call("explain", {"pod": "huge"})["pods"]
        assert "would fit: cpu 31 instead of 64" in answer["text"]


@pytest.mark.long(light=True)
def test_rejected_pod_is_retried_when_resources_are_freed(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "20"))
        agent.until(lambda status: len(status["pods"]) == 1)
        agent.manifest("b", pod_text("b", "20"))
        agent.until(lambda status: bool(status["refused"]))
        agent.remove("a")
        status = agent.until(lambda status: [pod["name"] for pod in status["pods"]] == ["b"])
        assert not status["refused"]


def test_rejects_pod_that_api_server_would_reject(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        text = pod_text("odd", "2").replace("limits:", "requests: {cpu: '3'}\n      limits:")
        agent.manifest("odd", text)
        (refused,) = agent.until(lambda status: bool(status["refused"]))["refused"]
        assert refused["reason"] == "InvalidPod"
        assert "requests[cpu]" in refused["message"]


@pytest.mark.long(light=True)
def test_restart_restores_identical_state(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        for name, cpu in (("a", "3"), ("b", "4"), ("c", "")):
            agent.manifest(name, pod_text(name, cpu))
        before = agent.until(lambda status: len(status["pods"]) == 3)
        state = (agent.state / "pinfold_state").read_bytes()
        agent.stop()
        agent.start()
        after = agent.status()
        assert (after["pods"], after["cpus"], after["epoch"]) == (before["pods"], before["cpus"], before["epoch"])
        assert (agent.state / "pinfold_state").read_bytes() == state


@pytest.mark.long
def test_allocations_are_unchanged_by_random_agent_kills(tmp_path: Path) -> None:
    """A short form of the kill loop; the long one is in tests/daemon/test_crash_loops.py."""
    rng = random.Random(7)
    with running(tmp_path) as agent:
        held: dict[str, str] = {}
        for round_number in range(6):
            name = f"p{round_number}"
            agent.manifest(name, pod_text(name, "2"))
            if rng.random() < 0.5:
                agent.until_pod(name)
            agent.kill()
            agent.start()
            agent.until_pod(name)
            now = agent.cpus()
            assert {pod: now[pod] for pod in held} == held
            held = now
        assert len(set(",".join(held.values()).split(","))) == 12


def test_second_agent_on_same_state_directory_is_rejected(tmp_path: Path) -> None:
    with running(tmp_path / "one") as first:
        second = Agent(tmp_path / "two", {**first.config, "state": {"directory": str(first.state)}})
        (tmp_path / "two").mkdir()
        second.start(wait=False)
        assert second.process is not None
        assert first.process is not None
        assert second.process.wait(30) == 3
        assert str(first.state) in second.log()
        assert str(first.process.pid) in second.log()


@pytest.mark.long
def test_agent_takes_over_socket_only_if_it_is_stale(tmp_path: Path) -> None:
    with running(tmp_path / "one") as first:
        second = Agent(tmp_path / "two", {**first.config, "podResources": {"socket": str(first.socket)}})
        second.manifests.mkdir(parents=True)
        second.manifest("db", pod_text("db", "2"))
        second.start(wait=False)
        assert second.process is not None
        assert second.process.wait(30) == 3
        assert str(first.socket) in second.log()
        assert "admitted" not in second.log()
        assert not (second.state / "pinfold_state").exists()
        first.kill()
        second.start()
        second.stop()


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"nonsense": 1}, "nonsense: unknown key"),
        ({"http": {"port": "many"}}, "http.port"),
        ({"reservedSystemCPUs": "99"}, "unknown CPU ID: 99"),
        ({"reservedSystemCPUs": "3-1"}, "invalid CPU list '3-1'"),
        ({"http": {"tls": {}}}, "http.tls: unknown key"),
        ({"cpuManagerPolicy": "dynamic"}, 'unknown policy: "dynamic"'),
        ({"node": {"root": "/nonexistent"}}, "/nonexistent"),
        ({"memoryManagerPolicy": "Static"}, "determined by Node Allocatable feature"),
        ({"enforcement": {"backend": "none", "parent": "../up"}}, None),
    ],
    ids=lambda value: next(iter(value)) if isinstance(value, dict) else None,
)
def test_invalid_configuration_exits_at_startup_with_error(
    tmp_path: Path, config: dict[str, object], expected: str | None
) -> None:
    agent = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}, **config})
    agent.start(wait=False)
    assert agent.process is not None
    if expected is None:
        agent.until(lambda status: True)
        agent.stop()
        return
    assert agent.process.wait(30) in (2, 3)
    agent.until_logged(expected)
    agent.until_logged("hint:")
    assert "Traceback" not in agent.log()


@pytest.mark.long(light=True)
def test_sighup_applies_only_reloadable_settings(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("big", pod_text("big", "31"))
        agent.until(lambda status: len(status["pods"]) == 1)
        agent.remove("big")
        agent.until(lambda status: not status["pods"])
        agent.config["cpuManagerPolicyOptions"] = {"full-pcpus-only": "true"}
        agent.config["state"] = {"directory": str(tmp_path / "elsewhere")}
        agent.write_config()
        agent.hang_up()
        agent.until_logged('"needs a restart"')
        agent.manifest("odd", pod_text("odd", "3"))
        (refused,) = agent.until(lambda status: bool(status["refused"]))["refused"]
        assert refused["reason"] == "SMTAlignmentError"
        agent.until_logged('"state"')


@pytest.mark.long(light=True)
def test_shorter_poll_periods_take_effect_on_reload(tmp_path: Path) -> None:
    def config_with_period(seconds: float) -> dict[str, Any]:
        manifests = {"path": str(tmp_path / "manifests"), "periodSeconds": seconds}
        return {"sources": {"manifests": manifests}, "enforcement": {"backend": "none", "periodSeconds": seconds}}

    with running(tmp_path, **config_with_period(3600.0)) as agent:
        agent.config |= config_with_period(0.05)
        agent.write_config()
        agent.control.call("reload", {})
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")


def test_sighup_during_startup_triggers_reload_after_startup(tmp_path: Path) -> None:
    agent = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}})
    agent.start(wait=False)
    try:
        wait_until((agent.state / "pinfold_state.pid").exists)  # the configuration is read, nothing is served yet
        agent.config["reservedSystemCPUs"] = "0-1"
        agent.write_config()
        agent.hang_up()
        agent.until(lambda status: status["cpus"]["reserved"] == "0-1")
    finally:
        agent.kill()


@pytest.mark.long(light=True)
def test_invalid_reload_keeps_previous_configuration(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.config["reservedSystemCPUs"] = "77"
        agent.write_config()
        agent.hang_up()
        status = agent.until(lambda status: not status["ready"])
        assert "unknown CPU ID: 77" in status["problems"][0]
        agent.config["reservedSystemCPUs"] = "0"
        agent.write_config()
        agent.hang_up()
        agent.until(lambda status: bool(status["ready"]))


def test_explain_reports_invalid_utf8(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        with pytest.raises(RemoteError, match="not UTF-8 text"):
            agent.control.call("explain", {"manifest": "a: \ud800", "file": "a.yaml"})
        assert "Traceback" not in agent.log()


def test_exec_reports_why_it_cannot_run(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        with pytest.raises(RemoteError, match=r"enforcement\.backend is none"):
            agent.control.call("exec-prepare", {"pod": "db", "container": "main"})
        with pytest.raises(RemoteError, match="unknown method"):
            agent.control.call("make-coffee", {})


@pytest.mark.long(light=True)
def test_manifest_edit_other_than_resize_replaces_the_pod(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        (old,) = agent.until(lambda status: len(status["pods"]) == 1)["pods"]
        agent.manifest("db", pod_text("db", "2").replace("example", "two"))
        (new,) = agent.until(lambda status: [p["uid"] for p in status["pods"]] not in ([], [old["uid"]]))["pods"]
        assert new["name"] == "db"
        assert agent.cpus() == {"db": "1,17"}


@pytest.mark.long(light=True)
def test_pause_persists_across_restart_until_resumed(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        agent.control.call("pause", {"on": True})
        agent.manifest("b", pod_text("b", "2"))
        agent.manifest("c", pod_text("c"))
        status = agent.until(lambda status: bool(status["refused"]) and len(status["pods"]) == 2)
        assert [(each["name"], each["reason"]) for each in status["refused"]] == [("b", "Paused")]
        assert status["paused"]
        agent.kill()
        agent.start()
        assert agent.status()["paused"]
        assert agent.cpus() == {"a": "1,17"}
        agent.control.call("pause", {"on": False})
        agent.until_pod("b")
        assert agent.cpus() == {"a": "1,17", "b": "2,18"}


@pytest.mark.long(light=True)
def test_pod_survives_manifest_corruption_during_agent_downtime(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.manifest("web", pod_text("web", "1"))
        agent.until(lambda status: len(status["pods"]) == 2)
        held = agent.cpus()
        agent.stop()
        agent.manifest("db", "kind: Pod\nmetadata: {name: [broken")
        agent.start()
        agent.until(lambda status: bool(status["problems"]))
        assert agent.cpus() == held
        agent.remove("web")
        agent.until(lambda status: [pod["name"] for pod in status["pods"]] == ["db"])
        agent.remove("db")
        agent.until(lambda status: not status["pods"])


@pytest.mark.long(light=True)
def test_removed_socket_files_are_recreated(tmp_path: Path) -> None:
    """For example, a cleanup job may remove the socket files."""
    with running(tmp_path) as agent:
        agent.manifest("a", pod_text("a", "2"))
        agent.until_pod("a")
        paths = [agent.directory / "control.sock", agent.directory / "node.sock", agent.socket]
        for path in paths:
            path.unlink()
        agent.until_pod("a")
        agent.until(lambda _: all(path.is_socket() for path in paths))
        with client(agent.socket) as stub:
            assert names(stub) == ["a"]
        assert agent.stop() == 0
        assert not any(path.exists() for path in paths)


@pytest.mark.long(light=True)
def test_missing_manifest_directory_is_listed_once(tmp_path: Path) -> None:
    with running(tmp_path, sources={"manifests": {"path": str(tmp_path / "absent")}}) as agent:
        assert ["absent" in each for each in agent.status()["problems"]] == [True]
