"""An accountant inside the agent (`queues.enabled`) answers what-if requests about the agent's own pods."""

import json
from collections.abc import Iterator
from importlib.resources import files

import pytest

from pinfold.commands.cli import main
from pinfold.parts.queues.accountant.client import QueueClient, QueueRequestError, ServerAddress
from tests.harness.agents import TWO_SOCKETS, Agent, queued_pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until


def client(agent: Agent) -> QueueClient:
    return QueueClient(ServerAddress(str(agent.directory / "q.sock")))


def wait_for_charge(agent: Agent, queue: str, cpus: int) -> None:
    wait_until(
        lambda: json.loads(client(agent).get("/v1/queue", name=queue))["queue"]["allocated"]["cpu"] == cpus * 1000
    )


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agent]:
    """An agent whose pod `db` waits for a resize from 4 to 8 CPUs, in the queue `prod` with a limit of 12."""
    directory = tmp_path_factory.mktemp("node")
    queues = {"enabled": True, "socket": str(directory / "q.sock"), "api": {"port": 0}, "settleSeconds": 0}
    queues["objects"] = [str(files("pinfold.tools.examples") / "queues.yaml")]
    with running(directory, queues=queues) as agent:
        for name, cpus, queue in (("db", 4, "prod"), ("batch", 24, "research")):
            agent.manifest(name, queued_pod_text(name, str(cpus), queue))
            wait_for_charge(agent, queue, cpus)
        agent.manifest("db", queued_pod_text("db", "8", "prod"))
        wait_for_charge(agent, "prod", 8)
        yield agent


@pytest.mark.parametrize("with_file", [False, True], ids=["by name", "with its manifest"])
@pytest.mark.parametrize(("cpus", "expected"), [(6, 0), (12, 0), (13, 1)])
def test_check_resize_applies_the_queues_limit(agent: Agent, cpus: int, expected: int, with_file: bool, capsys) -> None:
    arguments = ["--server", str(agent.directory / "q.sock"), "--pod", "db", "--set", f"main.cpu={cpus}"]
    with pytest.raises(SystemExit) as ended:
        main(["queues", "check-resize", *arguments, *[str(agent.manifests / "db.yaml")] * with_file])
    assert ended.value.code == expected
    assert "queue prod" in capsys.readouterr().out


def test_unknown_pod_gets_a_hint_for_the_command_and_the_api(agent: Agent) -> None:
    with pytest.raises(QueueRequestError, match="default/other: pod not found") as raised:
        client(agent).post("/v1/check-resize", {"pod": "default/other"})
    assert "as FILE to `pinfold queues check-resize`" in raised.value.hint


def test_changing_a_deferred_resize_does_not_count_it_twice(agent: Agent) -> None:
    for cpus in (12, 10, 8):
        agent.manifest("db", queued_pod_text("db", str(cpus), "prod"))
        wait_for_charge(agent, "prod", cpus)
    assert "exceeds limit" not in agent.log()


@pytest.mark.long(light=True)
def test_broken_queue_file_is_a_problem_everywhere(tmp_path, capsys) -> None:
    def run(*arguments: str) -> tuple[int, str]:
        with pytest.raises(SystemExit) as ended:
            main(list(arguments))
        return ended.value.code, " ".join("".join(capsys.readouterr()).split())

    def fetch(path: str) -> str:
        return QueueClient(ServerAddress(f"http://127.0.0.1:{port}")).get(path)

    path, port = tmp_path / "teams.yaml", reserve_port()
    queues = {"enabled": True, "socket": str(tmp_path / "q.sock"), "api": {"port": 0}, "objects": [str(path)]}
    queues |= {"objectsPeriodSeconds": 0.05, "failOpen": True}
    with running(tmp_path, queues=queues, http={"port": port}) as agent:
        agent.manifest("big", queued_pod_text("big", "20", "prod"))
        assert agent.until_pod("big")["ready"]
        error, config = f"{path}: No such file", ("--config", str(tmp_path / "config.yaml"))
        status, output = run("config", "check", *config)
        assert (status, error in output) == (2, True)
        assert error in run("queues", "status", "--server", queues["socket"])[1]
        for output in (run("doctor", *config)[1], fetch("/")):
            assert (output.count(error), "running unchecked: pod default/big" in output) == (2, True)
        assert 'pinfold_problems{kind="queues"} 2' in fetch("/metrics")
        path.write_text((files("pinfold.tools.examples") / "queues.yaml").read_text())
        wait_until(lambda: "exceeds limit 12" in fetch("/"))


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("machine", "text", "status"),
    [("--sample", None, 2), (f"--sysroot={TWO_SOCKETS}", "{", 2), (f"--sysroot={TWO_SOCKETS}", None, 0)],
    ids=["sample", "invalid here", "on the other machine"],
)
def test_config_check_for_another_machine_fails_for_this_machines_queue_file(tmp_path, capsys, machine, text, status):
    path, config = tmp_path / "teams.yaml", tmp_path / "config.yaml"
    config.write_text(json.dumps({"queues": {"enabled": True, "objects": [str(path)]}}))
    if text is not None:
        path.write_text(text)
    with pytest.raises(SystemExit) as ended:
        main(["config", "check", f"--config={config}", machine])
    assert (ended.value.code, str(path) in capsys.readouterr().err) == (status, True)
