"""The commands of docs/guides/memory.md print what it shows, and its settings fit the chart's values for two sockets."""

from pathlib import Path
from typing import Any

import pytest
import yaml

from pinfold.commands.cli import main
from tests.docs.local_guides import WITHOUT_INSTALLED_AGENT, Reader, local_blocks
from tests.docs.pages import ROOT, fenced
from tests.harness.agents import TWO_SOCKETS, pod_text
from tests.systemd.document import matches

PAGE, CHART = ROOT / "docs/guides/memory.md", ROOT / "charts/pinfold"


def read_config(name: str) -> Any:
    return yaml.safe_load((CHART / name).read_text())["config"]


def explain(directory: Path, config: object, *pods: str) -> object:
    """Run `pinfold explain` on the sample machine, and return its exit status."""
    config_file, pods_file = directory / "config.yaml", directory / "pods.yaml"
    config_file.write_text(yaml.safe_dump(config))
    pods_file.write_text("\n---\n".join(pods))
    with pytest.raises(SystemExit) as exited:
        main(["explain", str(pods_file), "--config", str(config_file), "--sysroot", str(TWO_SOCKETS)])
    return exited.value.code


@pytest.mark.long
@WITHOUT_INSTALLED_AGENT
def test_commands_print_what_the_page_shows(tmp_path: Path) -> None:
    Reader(tmp_path).follow(local_blocks("memory.md"))
    assert (tmp_path / "two-sockets.yaml").read_text() == (CHART / "values-two-sockets.yaml").read_text()


def test_values_for_two_sockets_match_the_kubelet_and_pin_memory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    kubelet, _ = map(yaml.safe_load, fenced(PAGE, "yaml"))
    config = read_config("values-two-sockets.yaml")
    for key in ("reservedSystemCPUs", "kubeReserved", "systemReserved", "evictionHard"):
        assert kubelet[key] == config[key]
    config["kubeReserved"] = read_config("values.yaml")["kubeReserved"] | config["kubeReserved"]  # Helm merges maps
    assert explain(tmp_path, config, pod_text("db", "4", memory="8Gi")) == 0
    assert matches(fenced(PAGE, "text")[0], capsys.readouterr().out)


@pytest.mark.parametrize("omitted", ["", "topologyManagerPolicy", "memoryManagerPolicy"])
def test_pod_on_both_sockets_needs_each_changed_value(omitted: str, tmp_path: Path) -> None:
    _, changes = map(yaml.safe_load, fenced(PAGE, "yaml"))
    changes["config"].pop(omitted, None)
    config = read_config("values-two-sockets.yaml") | changes["config"]
    pods = pod_text("small", "100m", memory="128Mi"), pod_text("large", "20", memory="80Gi")
    assert explain(tmp_path, config, *pods) == (1 if omitted else 0)
