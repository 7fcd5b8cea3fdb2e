"""Occupancy report files of a running agent, consumed one by one across edits, kills and restarts."""

import html
import time
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from pinfold.model.problems import ProblemKind
from pinfold.model.state import Epoch
from pinfold.parts.queues.accounting.node_report import NodeReport, decode_report
from pinfold.parts.queues.rules.charge import NANO
from pinfold.status.formats.status_json import select_problems
from tests.harness.agents import PATIENCE_SECONDS, TWO_SOCKETS, Agent, pod_text, running
from tests.harness.certificates import make_ca, make_pair
from tests.harness.fake_accountant import Accountant, listening
from tests.harness.forked import run_pinfold
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.occupancy.delivery.report_cluster import Cluster, serving
from tests.parts.queues.accountant.processes import CLUSTER, write_objects
from tests.parts.queues.accountant.processes import serving as running_accountant


def spool_config(tmp_path: Path, **more: Any) -> dict[str, Any]:
    return {"reports": {"spool": {"directory": str(tmp_path / "spool"), **more}}}


class Reader:
    """Consumes reports and keeps the newest, as an accountant does."""

    def __init__(self, spool: Path) -> None:
        self.spool = spool
        self.newest: NodeReport | None = None
        self.seen: list[tuple[Epoch, int]] = []

    def take(self) -> None:
        for path in sorted(self.spool.glob("*.json")):
            report = decode_report(path.read_bytes())
            self.seen.append(report.stamp)
            if self.newest is None or self.newest.stamp < report.stamp:
                self.newest = report
            path.unlink()

    def cpus(self) -> dict[str, float]:
        """Return the CPUs that each pod is charged for."""
        assert self.newest is not None
        return {pod.name: pod.allocated.cpu / NANO for pod in self.newest.pods.values()}

    def until(self, cpus: dict[str, float]) -> None:
        end = time.monotonic() + PATIENCE_SECONDS
        while self.newest is None or self.cpus() != cpus:
            assert time.monotonic() < end, self.newest
            self.take()
            time.sleep(0.02)


@pytest.mark.long(light=True)
def test_spool_reader_sees_every_change_in_order(tmp_path: Path) -> None:
    with running(tmp_path, **spool_config(tmp_path)) as agent:
        reader = Reader(tmp_path / "spool")
        agent.manifest("db", pod_text("db", "2"))
        reader.until({"db": 2.0})
        agent.manifest("db", pod_text("db", "6"))
        reader.until({"db": 6.0})
        agent.kill()
        agent.start()
        agent.manifest("web", pod_text("web", "3"))
        reader.until({"db": 6.0, "web": 3.0})
        agent.manifest("db", pod_text("db", "2"))
        reader.until({"db": 2.0, "web": 3.0})
        agent.remove("db")
        reader.until({"web": 3.0})
        assert reader.seen == sorted(reader.seen)
        assert reader.newest is not None
        assert reader.newest.allocatable["cpu"].value() == 31


@pytest.mark.long(light=True)
def test_full_spool_drops_oldest_reports(tmp_path: Path) -> None:
    with running(tmp_path, **spool_config(tmp_path, keep=3)) as agent:
        for number in range(4):
            add_pod(agent, number)
        files = sorted((tmp_path / "spool").glob("*.json"))
        assert len(files) == 3
        assert len(decode_report(files[-1].read_bytes()).pods) == 4


def add_pod(agent: Agent, number: int) -> None:
    agent.manifest(f"p{number}", pod_text(f"p{number}", "2"))
    agent.until_pod(f"p{number}")


def test_unwritable_spool_is_reported_once_and_affects_nothing_else(tmp_path: Path) -> None:
    (tmp_path / "spool").write_text("in the way")
    with running(tmp_path, **spool_config(tmp_path)) as agent:
        add_pod(agent, 0)
        add_pod(agent, 1)
        agent.until_logged("report not delivered")
        assert agent.log().count("report not delivered") == 1
        (problem,) = agent.until(lambda status: status["problems"])["problems"]
        assert problem.startswith(f"reports are not delivered to reports.spool: {tmp_path}/spool")
        assert select_problems(agent.until(lambda status: status["problems"]), ProblemKind.REPORTS) == [problem]
        (tmp_path / "spool").unlink()
        Reader(tmp_path / "spool").until({"p0": 2.0, "p1": 2.0})
        agent.until_logged("reports are delivered again")
        agent.until(lambda status: not status["problems"])


@pytest.mark.long(light=True)
def test_each_destination_that_gets_no_reports_is_a_problem_until_it_does(tmp_path: Path) -> None:
    accountant, cluster, port = Accountant(), Cluster(), reserve_port()
    accountant.fault, cluster.fail = "before", 10**6
    with listening(accountant) as url, serving(cluster):
        config = {
            "node": {"root": str(TWO_SOCKETS), "name": "worker-1"},
            "sources": {"manifests": {"path": str(tmp_path / "manifests")}, "apiserver": {"url": cluster.url}},
            "reports": {"kubernetes": {}, "accountant": {"url": url}},
            "http": {"port": port},
        }
        with running(tmp_path, **config) as agent:
            problems = wait_until(lambda: len(found := undelivered(agent)) == 2 and found)
            assert [each.partition(":")[0].split()[-1] for each in problems] == [
                "reports.accountant",
                "reports.kubernetes",
            ]
            doctor = run_pinfold("doctor", "--config", tmp_path / "config.yaml").stdout
            with urlopen(f"http://127.0.0.1:{port}/") as response:
                page = html.unescape(response.read().decode())
            assert [each for each in problems if each not in doctor or each not in page] == []
            accountant.fault, cluster.fail = "", 0
            wait_until(lambda: not undelivered(agent))


def undelivered(agent: Agent) -> list[str]:
    return sorted(each for each in agent.status()["problems"] if each.startswith("reports are not delivered"))


@pytest.mark.long
def test_agent_reports_to_an_accountant_on_the_same_machine_without_certificates(tmp_path: Path) -> None:
    ca = make_ca(tmp_path)
    write_objects(tmp_path / "objects.yaml", CLUSTER)
    with running_accountant(tmp_path, ca, make_pair(ca, tmp_path, "server", "accountant")) as accountant:
        for url, hint in [
            (f"http://127.0.0.1:{accountant.api_port}", "set the accountant's queues.socket"),
            (f"unix://{tmp_path}/none.sock", "check that `pinfold queues serve` is running"),
        ]:
            with running(tmp_path / "agent", reports={"accountant": {"url": url}}) as agent:
                assert hint in wait_until(lambda: undelivered(agent))[0]
        with running(tmp_path / "agent", reports={"accountant": {"url": f"unix://{tmp_path}/q.sock"}}) as agent:
            wait_until(lambda: "epoch" in accountant.client.get("/v1/nodes"))
            assert undelivered(agent) == []


@pytest.mark.long(light=True)
def test_accountant_receives_reports_across_agent_kills(tmp_path: Path) -> None:
    accountant = Accountant()
    with listening(accountant) as url, running(tmp_path, reports={"accountant": {"url": url}}) as agent:
        add_pod(agent, 0)
        wait_until(lambda: [pod.name for pod in accountant.pods.values()] == ["p0"])
        agent.kill()
        accountant.fault = "before"
        agent.start()
        add_pod(agent, 1)
        wait_until(lambda: "report not delivered" in agent.log())
        accountant.fault = ""
        wait_until(lambda: sorted(pod.name for pod in accountant.pods.values()) == ["p0", "p1"])


def test_node_resource_topology_counts_pods_from_local_manifests(tmp_path: Path) -> None:
    cluster = Cluster()
    with serving(cluster):
        config = {
            "node": {"root": str(TWO_SOCKETS), "name": "worker-1"},
            "sources": {
                "manifests": {"path": str(tmp_path / "manifests"), "periodSeconds": 0.05},
                "apiserver": {"url": cluster.url},
            },
            "reports": {"kubernetes": {}},
        }
        with running(tmp_path, **config) as agent:
            add_pod(agent, 0)
            wait_until(lambda: available_cpus(cluster) == "13", lambda: available_cpus(cluster))


def available_cpus(cluster: Cluster) -> str:
    """Return the available CPUs in the first zone of the only topology object."""
    found: str = (
        next(iter(cluster.topologies.values()))["zones"][0]["resources"][0]["available"] if cluster.topologies else ""
    )
    return found
