"""Each symptom of docs/guides/troubleshooting.md is diagnosed as the page shows."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.enforcement.rules.interference import InterferenceMeasures, InterferenceReading
from pinfold.explain.rules.findings import FindingKind, Severity
from pinfold.model.cpuset import CPUSet
from pinfold.status.display.interference import render_finding
from pinfold.status.formats.interference import encode_measurement
from tests.docs.local_guides import UNTIL_ADMITTED, WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.docs.pages import ROOT, fenced, literals
from tests.harness.agents import pod_text
from tests.systemd.document import Block, bash_blocks, guide_path

PAGE = guide_path("troubleshooting.md")


def find_shown_line(words: str) -> str:
    (shown,) = (line for block in fenced(PAGE, "text") for line in block.splitlines() if words in line)
    return shown


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_each_symptom_is_diagnosed_as_the_guide_shows(tmp_path: Path) -> None:
    reader = Reader(tmp_path)
    no_agent, no_start, not_pinned, slow_resize, *general = local_blocks("troubleshooting.md")
    (start,) = bash_blocks("try.md", "1. Start an agent")

    def diagnose(name: str, cpu: str, step: Block) -> None:
        (tmp_path / f"try/manifests/{name}.yaml").write_text(pod_text(name, cpu))
        reader.follow([replace(step, text=f"sleep 2\n{step.text}")])

    with reader.agent(start):
        (tmp_path / "try/manifests/db.yaml").write_text(pod_text("db", "4"))
        assert reader.shell.run(UNTIL_ADMITTED).returncode == 0
        diagnose("batch", "30", no_start)
        (tmp_path / "try/manifests/batch.yaml").unlink()
        diagnose("web", "3500m", not_pinned)
        diagnose("db", "30", slow_resize)
        reader.follow(general)
    (tmp_path / "try/config.yaml").write_text('cpuManagerPolicy: static\nreservedSystemCPUs: "0,64"\n')
    reader.follow([replace(no_agent, text=f"{no_agent.text} --config try/config.yaml")])


def test_guide_shows_how_interference_is_printed() -> None:
    reading = InterferenceReading(CPUSet.parse("2"), shares=InterferenceMeasures(0.49, 0.5, 0), seconds=60)
    (printed,) = render_finding({**encode_measurement("main", reading), "causes": None, "notChecked": []})
    assert find_shown_line("interference for") == printed


@pytest.mark.parametrize(
    ("module", "words"),
    [
        ("explain/rules/interference_causes.py", "of a CPU on"),
        ("explain/rules/interference_causes.py", "enable enforcement.hostIsolation"),
        ("reconcile/start_waits.py", "waiting for exclusive CPUs"),
        ("enforcement/rules/pin_health.py", "most recently below its limit"),
    ],
)
def test_quoted_message_follows_the_template_in_the_source(module: str, words: str) -> None:
    template = max((text for text in literals(ROOT / "agent/pinfold" / module) if words in text), key=len)
    assert [part for part in template.split("X") if part not in find_shown_line(words)] == []


def test_table_of_marks_has_every_mark() -> None:
    table = PAGE.read_text(encoding="utf-8").partition("\n## Marks\n")[2].partition("\n## ")[0]
    marks = [kind.label for kind in FindingKind if kind.severity is not Severity.NOTE]
    assert [mark for mark in marks if f"\n| `{mark}` |" not in table] == []


def test_drop_in_for_debug_messages_repeats_the_command_of_the_unit() -> None:
    (command,) = re.findall(r"(?m)^ExecStart=.+", (ROOT / "systemd/pinfold.service").read_text(encoding="utf-8"))
    assert find_shown_line("run -v") == f"{command.replace('/opt/pinfold/bin/', '/usr/bin/')} -v"
