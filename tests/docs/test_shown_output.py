"""Checks the output in the manual that a trial agent cannot print, because it needs a real kernel or the chart."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from pinfold.commands.cli import main
from pinfold.enforcement.rules.interference import InterferenceMeasures, InterferenceReading
from pinfold.model.cpuset import CPUSet
from pinfold.reconcile.late_starts import describe_unpinned_start
from pinfold.status.display.interference import render_finding
from pinfold.status.display.page.elements import PAGE_MARKS
from pinfold.status.formats.interference import encode_measurement
from tests.docs.pages import ROOT, fenced, literals
from tests.harness.agents import TWO_SOCKETS, pod_text
from tests.systemd.document import GUIDES, matches

TROUBLESHOOTING = GUIDES / "troubleshooting.md"


def test_enforcement_page_shows_the_status_of_the_kubernetes_guide() -> None:
    shown, *_ = fenced(ROOT / "docs/concepts/enforcement.md", "text")
    assert shown in fenced(GUIDES / "kubernetes.md", "text")


def test_container_start_page_shows_the_log_of_the_kubernetes_guide_and_the_event() -> None:
    log, event = fenced(ROOT / "docs/concepts/container-start.md", "text")
    assert log in fenced(GUIDES / "kubernetes.md", "text")
    assert event.strip() == describe_unpinned_start(("main",))


def test_interference_page_shows_how_a_measurement_is_printed() -> None:
    (shown,) = fenced(ROOT / "docs/concepts/interference.md", "text")
    reading = InterferenceReading(CPUSet.parse("2"), shares=InterferenceMeasures(0.49, 0.5, 0), seconds=60)
    (printed,) = render_finding({**encode_measurement("main", reading), "causes": None, "notChecked": []})
    assert shown.splitlines()[0] == printed


@pytest.mark.parametrize(
    ("page", "module", "words"),
    [
        ("concepts/interference.md", "explain/rules/interference_causes.py", "of a CPU on"),
        ("concepts/interference.md", "explain/rules/interference_causes.py", "enable enforcement.hostIsolation"),
        ("guides/troubleshooting.md", "reconcile/start_waits.py", "waiting for exclusive CPUs"),
        ("guides/troubleshooting.md", "enforcement/rules/pin_health.py", "most recently below its limit"),
    ],
)
def test_quoted_message_follows_the_template_in_the_source(page: str, module: str, words: str) -> None:
    (shown,) = (line for block in fenced(ROOT / "docs" / page, "text") for line in block.splitlines() if words in line)
    template = max((text for text in literals(ROOT / "agent/pinfold" / module) if words in text), key=len)
    assert [part for part in template.split("X") if part not in shown] == []


def test_table_of_marks_has_every_mark() -> None:
    table = TROUBLESHOOTING.read_text(encoding="utf-8").partition("\n## Marks\n")[2].partition("\n## ")[0]
    assert [mark for mark in PAGE_MARKS.values() if f"\n| `{mark}` |" not in table] == []


def test_values_for_two_sockets_match_the_kubelet_and_pin_memory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = GUIDES / "two-sockets.md"
    values, kubelet, _ = map(yaml.safe_load, fenced(page, "yaml"))
    config = values["config"]
    for key in ("reservedSystemCPUs", "kubeReserved", "systemReserved", "evictionHard"):
        assert kubelet[key] == config[key]
    defaults = yaml.safe_load((ROOT / "charts/pinfold/values.yaml").read_text())["config"]
    config["kubeReserved"] = defaults["kubeReserved"] | config["kubeReserved"]  # Helm merges maps
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(config))
    (tmp_path / "db.yaml").write_text(pod_text("db", "4", memory="1Gi"))
    with pytest.raises(SystemExit):
        main(["explain", f"{tmp_path}/db.yaml", "--config", f"{tmp_path}/config.yaml", "--sysroot", str(TWO_SOCKETS)])
    (shown,) = fenced(page, "text")
    assert matches(shown, capsys.readouterr().out)


@pytest.mark.parametrize("omitted", ["", "topologyManagerPolicy", "memoryManagerPolicy"])
def test_pod_on_both_sockets_needs_each_changed_value(omitted: str, tmp_path: Path) -> None:
    values, _, changes = map(yaml.safe_load, fenced(GUIDES / "two-sockets.md", "yaml"))
    changes["config"].pop(omitted, None)
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(values["config"] | changes["config"]))
    pods = [pod_text("small", "100m", memory="128Mi"), pod_text("large", "20", memory="80Gi")]
    (tmp_path / "pods.yaml").write_text("\n---\n".join(pods))
    with pytest.raises(SystemExit) as exited:
        main(["explain", f"{tmp_path}/pods.yaml", "--config", f"{tmp_path}/config.yaml", "--sysroot", str(TWO_SOCKETS)])
    assert exited.value.code == (1 if omitted else 0)
