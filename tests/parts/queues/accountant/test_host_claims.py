"""Agents ask a separate accountant before they admit or grow a manifest pod."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.resources import files
from pathlib import Path

import pytest
import yaml

from pinfold.commands.status import format_node_status
from pinfold.parts.queues.accountant.client import QueueClient, ServerAddress
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accountant.store import AccountantStore
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.accounting.node_report import ReportError, decode_report
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS, Agent, queued_pod_text, running
from tests.harness.waiting import wait_until
from tests.parts.teams.queued_host import queue

QUEUES = QueueObjects(queues=(queue("prod", 4, 12), queue("other", 4, 4)))


def entry(name: str, cpus: int, held: int = 0, in_queue: str = "prod") -> dict:
    amounts = {"requested": {"cpu": str(cpus)}, "effective": {"cpu": str(held)} if held else {}}
    return {"uid": name, "namespace": "default", "name": name, "queue": in_queue, **amounts, "awaitsQueue": True}


def report(node: str, generation: int, *pending: dict, pods: dict[str, int] | None = None, **fields):
    admitted = {name: entry(name, cpus, cpus) for name, cpus in (pods or {}).items()}
    stamp = {"epoch": "000000000001-" + "0" * 16, "generation": generation}
    document = {"schema": 2, "node": node, **stamp, "allocatable": {"cpu": "32"}, "pods": admitted, "pending": pending}
    return decode_report(json.dumps(document | fields).encode())


def build_service(store: AccountantStore | None = None, **options) -> AccountantService:
    service = AccountantService(AccountantOptions(**{"settle_seconds": 0} | options), lambda: 1000.0, store)
    service.apply_object_changes(QUEUES)
    service.apply_node_report(report("idle", 1))
    return service


def ask(service: AccountantService, *arguments, dry_run: bool = False, **fields) -> dict[str, bool]:
    verdicts = service.answer_node_report(report(*arguments, **fields), dry_run=dry_run)[1]
    return {uid: each.allowed for uid, each in verdicts.items()}


def charged(service: AccountantService, name: str = "prod") -> float:
    return service.get_shard_view().shares[name].allocated.cpu / 1000


def test_allowed_pod_is_charged_until_its_node_stops_asking() -> None:
    service = build_service()
    assert ask(service, "one", 1, entry("a", 8)) == {"a": True}
    assert ask(service, "two", 1, entry("b", 8)) == {"b": False}
    assert (charged(service), service.get_shard_view().shares["prod"].request.cpu) == (8, 16_000)
    ask(service, "one", 2)
    assert ask(service, "two", 1, entry("b", 8)) == {"b": True}
    assert charged(service) == 8


def test_rejected_resize_is_charged_at_its_old_size_and_an_allowed_one_at_its_target() -> None:
    service = build_service()
    assert ask(service, "one", 1, entry("a", 13, 8), pods={"a": 13}) == {"a": False}
    assert charged(service) == 8
    assert ask(service, "one", 2, entry("a", 12, 8), pods={"a": 8}) == {"a": True}
    assert charged(service) == 12


def test_answer_stands_after_a_lower_limit_and_a_restart(tmp_path: Path) -> None:
    with AccountantStore(tmp_path) as store:
        assert ask(build_service(store), "one", 1, entry("a", 8)) == {"a": True}
    with AccountantStore(tmp_path) as store:
        service = build_service(store)
        assert ask(service, "two", 1, entry("b", 8)) == {"b": False}
        service.apply_object_changes(QueueObjects(queues=(queue("prod", 4, 4),)))
        assert ask(service, "one", 1, entry("a", 8)) == {"a": True}
    assert {json.loads(path.read_text())["schema"] for path in (tmp_path / "nodes").iterdir()} == {1}


def test_same_service_pinned_on_two_hosts_is_charged_twice() -> None:
    service = build_service()
    for node in ("one", "two"):
        ask(service, node, 1, pods={"pin.redis": 5})
    assert (charged(service), ask(service, "three", 1, entry("pin.redis", 5))) == (10, {"pin.redis": False})


@pytest.mark.parametrize(("cpus", "expected"), [(4, (0, 4)), (5, (5, 0))])
def test_pin_moves_to_another_queue_only_if_all_of_it_fits(cpus: int, expected: tuple[int, int]) -> None:
    service = build_service()
    ask(service, "one", 1, entry("pin.a", cpus, cpus, "other"), pods={"pin.a": cpus})
    assert (charged(service), charged(service, "other")) == expected


def test_dry_run_and_outdated_report_charge_nothing() -> None:
    service = build_service()
    ask(service, "one", 5)
    assert ask(service, "one", 5, entry("a", 8), dry_run=True) == {"a": True}
    assert ask(service, "one", 4, entry("a", 8)) == {}
    assert charged(service) == 0


@pytest.mark.parametrize("fail_open", [True, False])
@pytest.mark.parametrize("cause", ["not every node has reported", "watches an API server"])
def test_pod_that_cannot_be_checked_follows_the_accountants_fail_open(fail_open: bool, cause: str) -> None:
    service = build_service(fail_open=fail_open, settle_seconds=30 * ("node" in cause))
    if "watches" in cause:
        service.apply_object_changes(None, {})
    verdict = service.answer_node_report(report("one", 1, entry("a", 8)))[1]["a"]
    assert (verdict.allowed, verdict.is_unchecked, cause in verdict.message) == (fail_open, True, True)


def test_delta_with_pending_pods_is_rejected() -> None:
    with pytest.raises(ReportError, match="pending: requires a full report"):
        report("one", 2, entry("a", 1), base={"epoch": "000000000001-" + "0" * 16, "generation": 1})


@contextmanager
def accountant(directory: Path, queues: Path | None = None, **settings) -> Iterator[subprocess.Popen[bytes]]:
    """Run `pinfold queues serve` with the example's queues, in which `prod` has a limit of 12 CPUs."""
    objects = [str(queues or files("pinfold.tools.examples") / "queues.yaml")]
    settings |= {"objects": objects, "socket": str(directory / "q.sock"), "api": {"port": 0}, "settleSeconds": 0}
    settings["objectsPeriodSeconds"] = 0.1
    (directory / "accountant.yaml").write_text(yaml.safe_dump({"queues": settings}))
    command = [sys.executable, "-m", "pinfold", "queues", "serve", "--config", str(directory / "accountant.yaml")]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until((directory / "q.sock").exists)
            yield process
        finally:
            process.kill()


def host(directory: Path, name: str, *, fail_open: bool = True, timeout_seconds: float = PATIENCE_SECONDS, **settings):
    (directory / name).mkdir()
    node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet"), "name": name}
    reports = {"accountant": {"url": f"unix://{directory}/q.sock", "timeoutSeconds": timeout_seconds, **settings}}
    return running(directory / name, node=node, reports=reports, queues={"failOpen": fail_open})


def until_decided(agent: Agent) -> str:
    """Wait for the verdict on the agent's only pod, and return "admitted" or the rejection's message."""
    status = agent.until(
        lambda status: status["pods"] or [each for each in status["refused"] if each["reason"] == "OverQueue"]
    )
    return "admitted" if status["pods"] else status["refused"][0]["message"]


@pytest.mark.long
def test_two_hosts_cannot_spend_the_same_headroom(tmp_path: Path) -> None:
    with ExitStack() as stack:
        server = stack.enter_context(accountant(tmp_path))
        agents = [stack.enter_context(host(tmp_path, name)) for name in ("one", "two")]
        client = QueueClient(ServerAddress(str(tmp_path / "q.sock")))
        wait_until(lambda: len(json.loads(client.get("/v1/nodes"))["nodes"]) == 2)
        server.send_signal(signal.SIGSTOP)  # so that both have asked before either is answered
        for agent in agents:
            agent.manifest("db", queued_pod_text("db", "8", "prod"))
        for agent in agents:
            agent.until(lambda status: [each["reason"] for each in status["refused"]] == ["AwaitingQueue"])
            agent.manifest("free", queued_pod_text("free", "2", ""))
            agent.until_pod("free")
            agent.remove("free")
            agent.until(lambda status: not status["pods"])
        server.send_signal(signal.SIGCONT)
        winner, loser = sorted(agents, key=lambda agent: until_decided(agent) != "admitted")
        assert until_decided(winner) == "admitted"
        assert "allocated 8 cores + growth 8 cores exceeds limit 12 cores" in until_decided(loser)
        explained = (loser.control.call("explain", {"manifest": queued_pod_text("x", cpus, "prod")}) for cpus in "45")
        assert [each["pods"][0]["json"]["queue"]["allowed"] for each in explained] == [True, False]

        winner.manifest("db", queued_pod_text("db", "16", "prod"))
        winner.until(lambda status: "exceeds limit" in status["pods"][0]["resizeMessage"])
        winner.kill()
        winner.start()
        winner.manifest("db", queued_pod_text("db", "10", "prod"))
        winner.until(lambda status: status["pods"][0]["containers"][0]["cpus"] == "1-5,17-21")
        winner.remove("db")
        loser.until_pod("db")
        assert "queue-not-checked" not in winner.log() + loser.log()


@pytest.mark.long
@pytest.mark.parametrize("fail_open", [True, False])
def test_accountant_that_hangs_is_treated_as_fail_open_says(tmp_path: Path, fail_open: bool) -> None:
    with accountant(tmp_path) as server, host(tmp_path, "one", fail_open=fail_open, timeout_seconds=1) as agent:
        server.send_signal(signal.SIGSTOP)
        agent.manifest("db", queued_pod_text("db", "8", "prod"))
        assert (until_decided(agent) == "admitted") == fail_open
        agent.until_logged("cannot be checked against its queue")
        server.send_signal(signal.SIGCONT)
        agent.until_pod("db")


@pytest.mark.long
def test_rejection_stands_when_the_accountant_dies(tmp_path: Path) -> None:
    with accountant(tmp_path) as server, host(tmp_path, "one") as agent:
        agent.manifest("db", queued_pod_text("db", "13", "prod"))
        assert "exceeds limit" in until_decided(agent)
        server.kill()
        agent.manifest("later", queued_pod_text("later", "1", "prod"))
        assert [each["name"] for each in agent.until_pod("later")["pods"]] == ["later"]


def test_rejected_pod_is_not_charged_while_it_cannot_be_checked() -> None:
    service, rejected = build_service(), entry("a", 13) | {"reason": "OverQueue"}
    service.apply_object_changes(QueueObjects())
    for _ in range(2):
        assert service.answer_node_report(report("one", 1, rejected))[1]["a"].is_unchecked
    service.apply_object_changes(QUEUES)
    assert ask(service, "one", 1, rejected) == {"a": False}


@pytest.mark.long(light=True)
def test_agent_without_an_accountant_reports_no_waiting_pods(tmp_path: Path) -> None:
    with running(tmp_path, reports={"spool": {"directory": str(tmp_path / "spool")}}) as agent:
        agent.manifest("big", queued_pod_text("big", "400", "prod"))
        agent.until(lambda status: status["refused"])
    assert {json.loads(path.read_text())["schema"] for path in (tmp_path / "spool").glob("*.json")} == {1}


@pytest.mark.long
def test_mistake_in_a_separate_accountants_file_ends_no_rejection_and_hides_no_pod(tmp_path: Path) -> None:
    valid, path = (files("pinfold.tools.examples") / "queues.yaml").read_text(), tmp_path / "queues.yaml"

    def write(text: str) -> None:
        (tmp_path / "draft").write_text(text)
        (tmp_path / "draft").rename(path)

    def until_problem(text: str) -> dict:
        return agent.until(lambda status: text in str(status["problems"]))

    write(valid)
    with accountant(tmp_path, path, failOpen=True), host(tmp_path, "one", beatSeconds=1) as agent:
        agent.manifest("waits", queued_pod_text("waits", "13", "prod"))
        assert "exceeds limit" in until_decided(agent)
        write(valid.replace("kind: Queue", "kind: queue"))
        until_problem("waiting unchecked: pod default/waits")
        agent.manifest("runs", queued_pod_text("runs", "14", "prod"))
        agent.until_pod("runs")
        agent.kill()
        agent.start()
        until_problem("running unchecked: pod default/runs")
        write(valid)
        status = until_problem("running beyond a queue's limit or quota: pod default/runs")
        assert [pod["name"] for pod in status["pods"]] == ["runs"]
        agent.remove("runs")
        assert agent.until(lambda status: not status["problems"] and not status["pods"])["refused"]


@pytest.mark.long(light=True)
def test_priority_class_of_a_separate_accountant_holds_a_pod_to_its_quota(tmp_path) -> None:
    path = tmp_path / "queues.yaml"
    high = "{apiVersion: scheduling.k8s.io/v1, kind: PriorityClass, metadata: {name: high}, value: 1000}"
    path.write_text(
        (files("pinfold.tools.examples") / "queues.yaml").read_text().replace("quota: 12000", "quota: 2000")
        + f"---\n{high}\n"
    )
    with accountant(tmp_path, path), host(tmp_path, "one", fail_open=False) as agent:
        agent.manifest("db", queued_pod_text("db", "12", "prod", priorityClassName="high"))
        status = agent.until(lambda status: status["pods"] or "quota" in str(status["refused"]))
        assert status["pods"] == []


@pytest.mark.long(light=True)
def test_move_that_the_node_rejects_is_not_asked_for_and_so_frees_nothing(tmp_path) -> None:
    with accountant(tmp_path), host(tmp_path, "one", fail_open=False) as agent:
        agent.manifest("db", queued_pod_text("db", "12", "prod"))
        agent.until_pod("db")
        agent.manifest("db", queued_pod_text("db", "2500m", "research"))
        agent.until(lambda status: "keeps running unchanged" in str(status["problems"]))
        agent.manifest("next", queued_pod_text("next", "1", "prod"))
        agent.until_logged("exceeds limit")
        assert agent.log().count("AwaitingQueue") == 2, "once for each new pod"


@pytest.mark.long
def test_unrelated_problem_does_not_hide_that_a_running_pod_awaits_its_queue(tmp_path: Path) -> None:
    with accountant(tmp_path) as server, host(tmp_path, "one") as agent:
        agent.manifest("db", queued_pod_text("db", "2", ""))
        agent.until_pod("db")
        server.send_signal(signal.SIGSTOP)
        agent.manifest("db", queued_pod_text("db", "2", "prod"))
        agent.until(lambda status: status["refused"])
        agent.manifest("second-copy", queued_pod_text("db", "2", "prod"))
        status = agent.until(lambda status: any("second-copy" in problem for problem in status["problems"]))
        server.send_signal(signal.SIGCONT)
    assert "AwaitingQueue" in "\n".join(format_node_status(status))
