"""Output names its units, and states a verdict once."""

import re
from pathlib import Path
from urllib.request import urlopen

import click
import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.commands.status import format_numa_table
from pinfold.errors import AgentError
from tests.harness.agents import TWO_SOCKETS, Agent, pod_text, queued_pod_text, running
from tests.harness.ports import reserve_port
from tests.parts.queues.accountant import clusters


def test_numa_table_tells_a_cpu_id_from_a_count() -> None:
    node = {
        "node": 0,
        "cpus": "0-2,16",
        "reserved": "0",
        "shared": "16",
        "held": [{"cpus": "1-2"}],
        "memory": [],
        "freeIsolated": "",
        "hasMemory": True,
    }
    _, row = format_numa_table([node], wide=False)
    assert re.split("  +", click.unstyle(row)) == ["0", "CPUs 0-2,16", "CPU 0", "2 CPUs", "CPU 16"]


def run(capsys: pytest.CaptureFixture[str], *arguments: object) -> tuple[object, str]:
    with pytest.raises(SystemExit) as exited:
        main(list(map(str, arguments)))
    return exited.value.code, "".join(capsys.readouterr())


@pytest.mark.long(light=True)
def test_every_view_states_a_verdict_once_and_in_cpus(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    objects = tmp_path / "queues.yaml"
    objects.write_text(yaml.safe_dump(clusters.queue("team", cpu_limit=4000)))
    port = reserve_port()
    queues = {"enabled": True, "objects": [str(objects)], "api": {"port": 0}}
    with running(tmp_path, queues=queues, http={"port": port}) as agent:
        agent.manifest("db", queued_pod_text("db", "2", "team"))
        agent.manifest("web", pod_text("web", "2"))
        agent.until(lambda status: len(status["pods"]) == 2)
        agent.manifest("db", queued_pod_text("db", "10", "team"))
        agent.manifest("web", pod_text("web", "64"))
        agent.manifest("big", queued_pod_text("big", "10", "team"))
        status = agent.until(lambda now: now["refused"] and all(pod["resize"] == "infeasible" for pod in now["pods"]))
        control = f"--socket={tmp_path / 'control.sock'}"
        views = [
            run(capsys, "status", control)[1],
            run(capsys, "explain", control, "db", "web", "big", agent.manifests / "db.yaml")[1],
            run(capsys, "occupancy", f"--socket={tmp_path / 'node.sock'}")[1],
        ]
        with urlopen(f"http://127.0.0.1:{port}/") as response:
            views.append(response.read().decode())
        agent.until_logged("Pod resize Infeasible")
        events = [line for line in agent.log().splitlines() if "Pod resize Infeasible" in line]
    for view in views:
        assert "exceeds limit 4 CPUs" in view
        assert "limit 4 cores" not in view
    for view in (*views, *events):
        assert re.findall("(?:resize rejected|admission rejected|Resize is infeasible):.*", view) == []
    assert status["refused"][0]["message"].startswith("admission rejected: pod default/big")


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("others", "faulty"),
    [
        ("", "cpuManagerPolicy: static"),
        ("", "memoryManagerPolicy: Static"),
        ("evictionHard: {}", "memoryManagerPolicy: Static"),
        ("systemReserved: {memory: 1G}", "memoryManagerPolicy: Static"),
        ("memoryManagerPolicy: Static", "reservedMemory: [{numaNode: 7, limits: {memory: 1Gi}}]"),
        ("cpuManagerPolicy: static", 'reservedSystemCPUs: "99"'),
        ("cpuManagerPolicy: static", 'kubeReserved: {cpu: "64"}'),
    ],
)
def test_reservation_error_has_its_line_and_a_setting_that_fixes_it(tmp_path, capsys, others, faulty) -> None:
    config = tmp_path / "config.yaml"
    config.write_text(f"{others}\n{faulty}\n")
    status, output = run(capsys, "config", "check", "--sample", "--config", config)
    assert status == 2
    assert f"error: {config}:2: {faulty.partition(':')[0]}" in output
    pasted = "\n".join(re.findall("`(.*?)`", output))
    config.write_text(yaml.safe_dump(yaml.safe_load(config.read_text() + pasted)))
    assert run(capsys, "config", "check", "--sample", "--config", config)[0] == 0


@pytest.mark.parametrize(
    "faulty",
    [
        'cpuManagerPolicyOptions: {full-cpus: "true"}',
        "topologyManagerPolicyOptions: {prefer-closest-numa-nodes: maybe}",
        "topologyManagerScope: node",
        "evictionHard: {memory.available: 200%}",
        "featureGates: {PodLevelResources: false, PodLevelResourceManagers: true}",
    ],
)
def test_other_errors_of_the_managers_have_their_line(tmp_path, capsys, faulty) -> None:
    config = tmp_path / "config.yaml"
    config.write_text(f'cpuManagerPolicy: static\nreservedSystemCPUs: "0"\ntopologyManagerPolicy: restricted\n{faulty}')
    (tmp_path / "pod.yaml").write_text(pod_text("db"))
    for command in ("config", "check"), ("explain", tmp_path / "pod.yaml"):
        assert f"error: {config}:4: " in run(capsys, *command, "--sample", "--config", config)[1]


@pytest.mark.long(light=True)
def test_reload_and_start_name_the_line(tmp_path: Path) -> None:
    with running(tmp_path) as agent:
        agent.config["reservedSystemCPUs"] = "99"
        config = agent.write_config()
        line = config.read_text().splitlines().index("reservedSystemCPUs: '99'") + 1
        with pytest.raises(AgentError, match=f"{config}:{line}: "):
            agent.control.call("reload", {})
        agent.stop()
        agent.start(wait=False)
        agent.until_logged(f"pinfold: error: {config}:{line}: ")


@pytest.mark.parametrize(
    ("settings", "queues", "collides"),
    [
        ({"http": {"port": 9558}}, {}, True),
        ({"metrics": {"port": 9558, "address": "0.0.0.0"}}, {}, True),
        ({}, {"grpc": {"port": 9558}}, True),
        ({"http": {"port": 9558, "address": "::1"}}, {}, False),
        ({"http": {"port": 9558}}, {"enabled": False}, False),
    ],
)
@pytest.mark.parametrize("flags", [(), ("--sample",)])
def test_two_listeners_cannot_share_a_port(tmp_path, capsys, settings, queues, collides, flags) -> None:
    (objects := tmp_path / "queues.yaml").write_text(yaml.safe_dump(clusters.queue("team")))
    queues = {"enabled": True, "objects": [str(objects)], **queues}
    config = Agent(tmp_path, {"node": {"root": str(TWO_SOCKETS)}, "queues": queues, **settings}).write_config()
    status, output = run(capsys, "config", "check", "--config", config, *flags)
    assert (status == 2, "are 9558" in output) == (collides, collides)
    assert collides or status == 0 or not flags  # this machine's port may be in use


def test_mistyped_score_weight_is_a_warning(capsys: pytest.CaptureFixture[str]) -> None:
    weights = "topologyManagerPolicyOptions.numa-score-weights=cpus=3,memory=1,hugepages-2M=2,hugepages-1Gi=2"
    status, output = run(capsys, "config", "check", "--sample", "--set", weights)
    assert (status, re.findall(r"a weight for (\S+),", output)) == (0, ["cpus", "hugepages-2M"])


@pytest.mark.long(light=True)
@pytest.mark.parametrize(("resources", "is_problem"), [(("cpu", "memory"), False), (("cpu",), True)])
def test_queue_page_has_problems_only_if_the_agent_does(tmp_path, resources, is_problem) -> None:
    bounds = {name: {"quota": 500, "limit": -1} for name in resources}  # 500 causes a note about the unit
    objects = tmp_path / "queues.yaml"
    objects.write_text(yaml.safe_dump({**clusters.queue("team"), "spec": {"resources": bounds}}))
    port = reserve_port()
    with running(tmp_path, queues={"enabled": True, "objects": [str(objects)], "api": {"port": port}}) as agent:
        agent.until(lambda status: bool(status["problems"]) == is_problem)
        with urlopen(f"http://127.0.0.1:{port}/") as response:
            assert ("<h2>Problems" in response.read().decode()) == is_problem


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize(
    "settings",
    [
        ["topologyManagerScope=container"],
        ["topologyManagerScope=pod", "cpuManagerPolicyOptions.full-pcpus-only=true"],
        [
            "topologyManagerScope=pod",
            "memoryManagerPolicy=Static",
            "reservedMemory=[{numaNode: 0, limits: {memory: 100Mi}}]",
        ],
        ["featureGates.PodLevelResourceManagers=false"],
    ],
)
@pytest.mark.parametrize(
    ("listed", "sidecar"),
    [
        ("containers", {}),
        ("containers", {"resources": {"requests": {"cpu": "100m"}, "limits": {"cpu": "6", "memory": "1G"}}}),
        ("initContainers", {"restartPolicy": "Always", "resources": {"requests": {"cpu": "1", "memory": "0"}}}),
        ("initContainers", {}),
    ],
)
def test_suggested_pod_level_resources_pin_the_main_container(tmp_path, capsys, settings, listed, sidecar) -> None:
    pod = yaml.safe_load(pod_text("db", "4", memory="1Gi"))
    pod["spec"].setdefault(listed, []).append({"name": "log", "image": "log", **sidecar})
    (manifest := tmp_path / "pod.yaml").write_text(yaml.safe_dump(pod))
    command = ["explain", "--sample", manifest, *(f"--set={setting}" for setting in settings)]
    advice = run(capsys, *command)[1]
    pod["spec"] |= yaml.safe_load(re.search(r"spec.resources:\n((.*\n){3})", advice)[1])
    manifest.write_text(yaml.safe_dump(pod))
    command += [f"--set=featureGates.{gate}=true" for gate in re.findall(r"featureGates: {(\w+): true}", advice)]
    status, output = run(capsys, *command)
    assert status == 0
    assert re.search(r"main  CPUs \S+ \(exclusive", output), output


@pytest.mark.long(light=True)
def test_status_has_sentences_and_its_json_has_the_kubelets_texts(tmp_path, capsys):
    spec = {"resources": {"limits": {"cpu": 4, "memory": "1Gi"}}, "containers": [{"name": "main", "image": "none"}]}
    config = {"topologyManagerPolicy": "best-effort", "topologyManagerScope": "pod"}
    with running(tmp_path, featureGates={"PodLevelResourceManagers": True}, **config) as agent:
        agent.manifest(
            "db", yaml.safe_dump({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db"}, "spec": spec})
        )
        agent.manifest("large", pod_text("large", "40"))
        status = agent.until(lambda now: now["refused"] and now["pods"])
        text = run(capsys, "status", f"--socket={tmp_path / 'control.sock'}", "db", "large")[1]
    assert status["refused"][0]["message"].startswith("Allocate failed due to not enough cpus")
    assert "UnexpectedAdmissionError: needs 40 exclusive CPUs; 27 are free" in text
    assert "pod shared pool" in text
    assert "shares CPUs" not in text
