"""The tables and examples of the concept pages agree with what pinfold decides."""

from __future__ import annotations

import json
import re

import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.model.state import ResizeState
from pinfold.policies.cpumanager import options
from tests.docs.pages import ROOT, fenced
from tests.harness.agents import TWO_SOCKETS

ALLOCATION = ROOT / "docs/concepts/allocation.md"
QOS_ROWS = re.findall(r"^\| `(\{.*\})` \| (\w+) \| (.+) \| (.+) \|$", ALLOCATION.read_text(), re.MULTILINE)


def run(capsys, *words):
    with pytest.raises(SystemExit) as exited:
        main([*map(str, words), "--sysroot", str(TWO_SOCKETS)])
    return exited.value.code, capsys.readouterr().out


def test_qos_table_covers_every_class():
    assert {qos for _, qos, _, _ in QOS_ROWS} == {"BestEffort", "Burstable", "Guaranteed"}


@pytest.mark.parametrize(("resources", "qos", "cpus", "memory"), QOS_ROWS)
def test_qos_table_matches_explain_command_output(resources, qos, cpus, memory, capsys, tmp_path):
    (config,) = [block for block in fenced(ALLOCATION, "yaml") if "Static" in block]
    container = {"name": "main", "image": "app", "resources": yaml.safe_load(resources)}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": [container]}}
    (tmp_path / "config.yaml").write_text(config)
    (tmp_path / "pod.json").write_text(json.dumps(pod))
    status, out = run(capsys, "explain", tmp_path / "pod.json", "--config", tmp_path / "config.yaml")
    heading, line = out.splitlines()[:2]
    assert (status, heading) == (0, f"pod default/a  {qos}, admitted")
    assert ("(exclusive)" in line) == ("exclusive" in cpus)
    assert ("1 GiB on NUMA" in line) == (memory == "pinned")


def test_allocation_page_describes_every_cpu_manager_option():
    rows = set(re.findall(r"^\| `([a-z-]+)` \|", ALLOCATION.read_text(), re.MULTILINE))
    assert set(options._FIELDS) <= rows


def test_resizing_page_describes_every_resize_state():
    rows = set(re.findall(r"^\| `([a-z-]+)` \|", (ROOT / "docs/concepts/resizing.md").read_text(), re.MULTILINE))
    assert rows == set(ResizeState) - {ResizeState.NONE}
