"""Every kind of problem, provoked in a real agent, appears in every view. A new kind needs a case here."""

import html
import json
import re
import shutil
from importlib.resources import files
from pathlib import Path, PurePosixPath
from urllib.request import ProxyHandler, build_opener

import pytest
import yaml

from pinfold.checkpoints.direct_access import read_state
from pinfold.commands.cli import main
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.model.problems import ProblemKind
from tests.daemon.simulation import Simulation
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.harness.agents import TWO_SOCKETS, Agent, launched, pod_text, queued_pod_text, running
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until

QUEUES = Path(str(files("pinfold.tools.examples") / "queues.yaml"))
MONITORING = Path(__file__).parents[2] / "docs/monitoring"


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def copy_machine(agent):
    root = shutil.copytree(TWO_SOCKETS, agent.directory / "machine", symlinks=True)
    agent.config["node"]["root"] = str(root)
    return root


def reserve_memory(agent, gib):
    agent.config["reservedMemory"] = [{"numaNode": 0, "limits": {"memory": f"{gib}Gi"}}]
    agent.config |= {"systemReserved": {"memory": f"{gib}Gi"}, "evictionHard": {"memory.available": "0"}}


def provoke(kind, agent, status):
    """Cause a problem while the agent is stopped, whose pod db has CPU 16. Return whether it concerns that pod."""
    directory = agent.directory
    match kind:
        case "notReady":
            agent.config["reservedSystemCPUs"] = "0,16"
        case "configuration":
            write(directory / "config.d/reserved.yml", "")
        case "state":
            write(agent.state / "pinfold_state", "")
        case "manifests":
            agent.manifest("db", "kind: [")
        case "reports":
            write(directory / "spool", "not a directory")
            agent.config["reports"] = {"spool": {"directory": str(directory / "spool")}}
        case "cpuTokens":
            agent.config["devicePlugin"] = {"directory": str(directory / "plugins")}
            agent.config["sources"] = {
                "manifests": {"path": str(agent.manifests)},
                "pods": {"socket": str(directory / "none")},
            }
        case "cpuConflict":
            write(copy_machine(agent) / "etc/systemd/system/cron.service", "[Service]\nCPUAffinity=16\n")
            kernel = ScriptedV2(directory / "cgroup")
            cgroups = kernel.root
            detect_hierarchy(cgroups, kernel).create(PurePosixPath("pinfold"))
            agent.config["enforcement"] = {"backend": "cgroup", "cgroupRoot": str(cgroups), "systemd": "none"}
        case "queues":
            agent.config["queues"] = {"enabled": True, "socket": str(directory / "q.sock"), "api": {"port": 0}}
            agent.config["queues"]["objects"] = [str(QUEUES)]
            agent.manifest("db", queued_pod_text("db", "1", "missing").replace("64Mi", "8Gi"))
        case "podMetadata":
            agent.manifest(
                "db", pod_text("db", "1", memory="8Gi", label="a").replace("version:", "kai.scheduler/queu:")
            )
        case "memory":
            reserve_memory(agent, (status["memory"]["0"]["memory"]["allocatable"] >> 30) - 1)
        case "other":
            write(copy_machine(agent) / "sys/devices/system/cpu/isolated", "30-31\n")
        case _:
            pytest.fail(f"add a case for the kind {kind}")
    return kind in ("notReady", "manifests", "cpuConflict", "queues", "podMetadata", "memory")


@pytest.fixture
def run(capsys, tmp_path):
    def run(command, *arguments):
        option, name = {"doctor": ("--config", "config.yaml"), "occupancy": ("--socket", "node.sock")}.get(
            command, ("--socket", "control.sock")
        )
        with pytest.raises(SystemExit) as ended:
            main([command, option, str(tmp_path / name), *arguments])
        return ended.value.code, "".join(capsys.readouterr())

    return run


def fetch(port, path):
    with build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{port}{path}") as response:
        return html.unescape(response.read().decode())


def selects(expressions, kind):
    """Return whether one of these PromQL expressions has the series of this kind."""
    for selector in re.findall(r"pinfold_problems\{(.*?)\}", "\n".join(expressions)):
        conditions = re.findall(r'kind([=!])[=~]?"(.*?)"', selector)
        if all(bool(re.fullmatch(pattern, kind)) == (sign == "=") for sign, pattern in conditions):
            return True
    return False


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("kind", ProblemKind)
def test_problem_appears_in_every_view(kind, tmp_path, run):
    def find(status):
        return [
            pair for pair in zip(status["problems"], status["problemDetails"], strict=True) if pair[1]["kind"] == kind
        ]

    port = reserve_port()
    node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")}
    agent = Agent(tmp_path, {"node": node, "http": {"port": port}, "memoryManagerPolicy": "Static"})
    reserve_memory(agent, 1)
    with launched(agent):
        agent.manifest("db", pod_text("db", "1", memory="8Gi"))
        healthy = agent.until_pod("db")
        assert (healthy["problems"], agent.cpus()) == ([], {"db": "16"})
        agent.kill()
        concerns_pod = provoke(kind, agent, healthy)
        agent.start()
        status = agent.until(find)
        message, details = find(status)[-1]
        assert details["remedy"] in message  # the general remedy is not
        assert details["files"] or kind in ("notReady", "reports", "cpuTokens", "other")
        assert message in run("status")[1]
        exit_status, findings = run("doctor")
        assert message.removesuffix(f" ({details['remedy']})") in findings
        assert ("the agent is not ready" in findings, exit_status) == (not status["ready"], int(not status["ready"]))
        for command in ("status", "explain", "occupancy"):
            assert (message in run(command, "db")[1]) == concerns_pod, command
        wait_until(lambda: message in fetch(port, "/"))
        assert re.search(rf'^pinfold_problems\{{kind="{kind}"\}} [1-9]', fetch(port, "/metrics"), re.MULTILINE)
    groups = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
    assert selects((rule["expr"] for group in groups for rule in group["rules"]), kind) == (kind != "podMetadata")
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    assert selects((target["expr"] for panel in panels for target in panel.get("targets", ())), kind)


@pytest.mark.long(light=True)
@pytest.mark.parametrize(
    ("name", "text"),
    [("new.yaml", pod_text("api", "2", memory="2GB")), ("new.yaml", "kind: ["), ("new.txt", pod_text("api", "2"))],
    ids=["value", "syntax", "suffix"],
)
def test_pod_that_was_never_admitted_has_the_problem_of_its_file(name, text, tmp_path, run):
    write(tmp_path / "manifests" / name, text)
    write(tmp_path / "manifests/db.yaml", pod_text("db", "2"))
    with running(tmp_path) as agent:
        (problem,) = agent.status()["problems"]
        for line in ("status api", "explain api", "occupancy api", "status --rejected", "status -n default"):
            assert problem in run(*line.split())[1], line
        assert problem not in run("status", "db")[1]


@pytest.mark.long(light=True)
def test_doctor_names_rejected_pods_resizes_and_edits(tmp_path, run):
    for name, cpus in (("db", "2"), ("web", "2"), ("large", "99")):
        write(tmp_path / f"manifests/{name}.yaml", pod_text(name, cpus))
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "99"))
        agent.manifest("web", pod_text("web", "99").replace("example", "other"))
        agent.until(lambda status: status["problems"])
        findings = run("doctor")[1]
        for text in ("default/db not resized", "default/large rejected", "default/web keeps running unchanged"):
            assert text in findings
        assert "keeps running unchanged" in run("status", "web")[1]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("")], ids=["deleted", "emptied"])
@pytest.mark.parametrize(("suffixes", "origin"), [([""], "pinfold_state.previous"), (["", ".previous"], "the cgroups")])
def test_recovery_is_reported_across_restarts_until_it_is_dismissed(damage, suffixes, origin, tmp_path):
    with running(tmp_path) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        agent.kill()
        for suffix in suffixes:
            damage(agent.state / f"pinfold_state{suffix}")
        agent.start()
        agent.kill()
        agent.start()
        status = agent.status()
        assert (status["ready"], f"recovered from {origin}" in status["problems"][0]) == (True, True)
        Path(status["problemDetails"][0]["remedy"].rpartition("delete ")[2]).unlink()
        agent.until(lambda status: not status["problems"])


def test_doctor_names_the_line_of_a_setting_that_the_machine_rejects(tmp_path, run):
    node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")}
    path = Agent(tmp_path, {"node": node, "reservedSystemCPUs": "99"}).write_config()
    assert re.search(rf"failure +machine +{path}:\d+: reservedSystemCPUs", run("doctor")[1])


@pytest.mark.long(light=True)
def test_checkpoint_that_is_damaged_under_a_running_agent_is_rewritten_and_reported(tmp_path):
    write(tmp_path / "manifests/db.yaml", pod_text("db", "2"))
    with running(tmp_path) as agent:
        write(agent.state / "pinfold_state", "garbage")
        agent.control.call("look", {})
        agent.control.call("look", {})
        assert "recovered from the running agent" in agent.status()["problems"][0]
        assert len(read_state(agent.state).pods) == 1
        assert [path.read_text() for path in agent.state.glob("*.damaged-*")] == ["garbage"]


def test_status_suggests_an_invalid_pod_of_another_namespace(tmp_path, run):
    write(tmp_path / "manifests/a.yaml", pod_text("api", "2x").replace("name: api", "name: api\n  namespace: shop"))
    with running(tmp_path):
        assert "did you mean shop/api?" in run("status", "api")[1]


@pytest.mark.long(light=True)
def test_metadata_beyond_the_limit_of_the_check_is_a_problem(tmp_path, run):
    pod = yaml.safe_load(pod_text("db", "2"))
    pod["metadata"]["labels"] = {f"key{number}": "a" for number in range(201)}
    write(tmp_path / "manifests/db.yaml", yaml.safe_dump(pod))
    with running(tmp_path):
        for line in ("doctor", "status db"):
            assert "only the first 200 keys were checked" in run(*line.split())[1]


@pytest.mark.long(light=True)
def test_rejected_edit_is_stated_once_in_each_view(tmp_path, run):
    port = reserve_port()
    write(tmp_path / "manifests/db.yaml", queued_pod_text("db", "13", "research"))
    queues = {"enabled": True, "socket": str(tmp_path / "q.sock"), "api": {"port": 0}, "objects": [str(QUEUES)]}
    with running(tmp_path, http={"port": port}, queues=queues) as agent:
        agent.until_pod("db")
        agent.manifest("db", queued_pod_text("db", "13", "prod"))
        assert agent.until(lambda status: status["problems"])["refused"]
        wait_until(lambda: "keeps running unchanged" in fetch(port, "/"))
        for text in (run("status")[1], run("doctor")[1], fetch(port, "/")):
            assert text.count("exceeds limit") == 1


def test_damage_is_repaired_although_the_check_that_found_it_has_timed_out(tmp_path):
    node = Simulation(tmp_path)
    node.start()
    try:
        node.apply("db", cpu="2")
        write(node.directory / "pinfold_state", "garbage")
        assert node.manager.is_file_lost()  # the loop never gets this result
        node.call("look")
        node.call("look")
        assert len(read_state(node.directory).pods) == 1
    finally:
        node.kill()


@pytest.mark.long
def test_failed_hint_of_the_status_is_counted_in_the_metric(tmp_path):
    port = reserve_port()
    node = {"root": str(TWO_SOCKETS), "kubeletRoot": str(tmp_path / "kubelet")}
    code = "from pinfold.explain.rules import waiting; waiting.advised = None; from pinfold.commands.cli import main; main()"
    with launched(Agent(tmp_path, {"node": node, "http": {"port": port}}, launcher=("-c", code))) as agent:
        agent.manifest("large", pod_text("large", "99"))
        agent.until(lambda status: "a hint is missing" in str(status["problems"]))
        agent.until(lambda _: 'pinfold_problems{kind="other"} 1' in fetch(port, "/metrics"))
