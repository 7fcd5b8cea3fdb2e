"""Each sample in the reference of the JSON output is a part of what its command prints."""

import json
import re
import time

import pytest

from pinfold.commands import kubectl as cli
from pinfold.occupancy.formats.heartbeat import Heartbeat
from tests.docs.pages import ROOT
from tests.harness.agents import TWO_SOCKETS, pod_text, running
from tests.harness.forked import run_pinfold
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.occupancy.cluster.agents import Worker, agent_pod, small

PAGE = (ROOT / "docs/reference/commands.md").read_text().partition("\n## JSON output\n")[2]
SAMPLES = {command: json.loads(text) for command, text in re.findall(r"# JSON of `(.+)`\n\n```json\n([^`]+)", PAGE)}


def select_shown(printed, sample):
    """Return the keys of the output that the sample has, and as many items of each list, or all of them for an empty one."""
    if isinstance(sample, dict):
        return {key: select_shown(printed[key], shown) for key, shown in sample.items()}
    if isinstance(sample, list) and sample:
        return list(map(select_shown, printed, sample, strict=False))
    return printed


def check_sample(command, *arguments):
    printed = json.loads(run_pinfold(*command.split()[1:], *arguments, "-o", "json").stdout)
    assert select_shown(printed, SAMPLES[command]) == SAMPLES[command]


def test_no_sample_is_without_a_test():
    assert len(SAMPLES) == PAGE.count("```json") == 8


@pytest.mark.parametrize("command", ["nodes", "pods", "fit"])
def test_samples_of_the_plugin(command, tmp_path, monkeypatch, capsys):
    worker = Worker(small(), named("db", guaranteed("4", name="main")), name="worker-1")
    lists = {
        "nodes": [worker.node()],
        "noderesourcetopologies": [worker.topology(Heartbeat(time.time(), 60))],
        "pods": [worker.running_pod("db"), agent_pod("worker-1")],
    }
    for plural, items in lists.items():
        (tmp_path / plural).write_text(json.dumps({"items": items}))
    kubectl = tmp_path / "kubectl"
    kubectl.write_text(f'#!/bin/sh\n[ $1 = get ] && cat {tmp_path}/$(basename "${{3%%\\?*}}") || echo {{}}\n')
    kubectl.chmod(0o755)
    (tmp_path / "pod.yaml").write_text(pod_text("cache", "2"))
    monkeypatch.setenv("KUBECTL_PATH", str(kubectl))
    files = ["-f", str(tmp_path / "pod.yaml")] if command == "fit" else []
    cli.cli.main([command, *files, "-o", "json"], standalone_mode=False)
    sample = SAMPLES[f"kubectl pinfold {command}"]
    assert select_shown(json.loads(capsys.readouterr().out)["items"][0], sample) == sample


def test_sample_of_the_topology():
    check_sample("pinfold topology", "--sysroot", TWO_SOCKETS)


@pytest.mark.parametrize("command", ["show", "verify"])
def test_samples_of_a_checkpoint(command, monkeypatch):
    monkeypatch.chdir(ROOT / "checkpoints/cpu_manager/v2")
    check_sample(f"pinfold checkpoint {command}", "cpu_manager_state")


def test_samples_of_a_node_with_a_pinned_pod(tmp_path):
    memory = {"memoryManagerPolicy": "Static", "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}]}
    with running(tmp_path, **memory) as agent:
        agent.manifest("db", pod_text("db", "2"))
        agent.until_pod("db")
        check_sample("pinfold podresources check", "--socket", agent.socket)
    check_sample("pinfold checkpoint repair", "--config", tmp_path / "config.yaml", "--set", "reservedSystemCPUs=0-1")
