"""The commands and tables of docs/guides/cpus.md agree with what pinfold decides."""

import json
import re
from pathlib import Path

import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.policies.cpumanager import options
from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.docs.pages import ROOT
from tests.harness.agents import TWO_SOCKETS

PAGE = (ROOT / "docs/guides/cpus.md").read_text(encoding="utf-8")
QOS_ROWS = re.findall(r"^\| `(\{.*\})` \| (\w+) \| (.+) \| (.+) \|$", PAGE, re.MULTILINE)


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_commands_print_what_the_page_shows(tmp_path: Path) -> None:
    reader, steps = Reader(tmp_path), local_blocks("cpus.md")
    assert steps
    reader.follow(steps)


def test_qos_table_covers_every_class() -> None:
    assert {qos for _, qos, _, _ in QOS_ROWS} == {"BestEffort", "Burstable", "Guaranteed"}


@pytest.mark.parametrize(("resources", "qos", "cpus", "memory"), QOS_ROWS)
def test_qos_table_matches_explain_command_output(
    resources: str, qos: str, cpus: str, memory: str, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    config = yaml.safe_load((ROOT / "charts/pinfold/values-two-sockets.yaml").read_text())["config"]
    container = {"name": "main", "image": "app", "resources": yaml.safe_load(resources)}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "spec": {"containers": [container]}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    (tmp_path / "pod.json").write_text(json.dumps(pod))
    with pytest.raises(SystemExit) as exited:
        main(["explain", f"{tmp_path}/pod.json", "--config", f"{tmp_path}/config.yaml", "--sysroot", str(TWO_SOCKETS)])
    heading, line = capsys.readouterr().out.splitlines()[:2]
    assert (exited.value.code, heading) == (0, f"pod default/a  {qos}, admitted")
    assert ("(exclusive)" in line) == ("exclusive" in cpus)
    assert ("1 GiB on NUMA" in line) == (memory == "pinned")


def test_page_describes_every_cpu_manager_option() -> None:
    assert set(options._FIELDS) <= set(re.findall(r"^\| `([a-z-]+)` \|", PAGE, re.MULTILINE))
