"""Checks that the example configuration is valid, both as shipped and with its optional settings uncommented."""

import re
import sysconfig
from fnmatch import filter as matching
from pathlib import Path

import pytest

from pinfold.commands.config.command import describe_config_effects
from pinfold.config.kubelet.distributions import DISTRIBUTIONS
from pinfold.config.load import load
from tests.harness.agents import TWO_SOCKETS
from tests.systemd.cache import REPOSITORY

# Without a checkout, use the copy that the wheel installed.
IN_TREE = REPOSITORY / "systemd" / "config.yaml"
EXAMPLE = IN_TREE if IN_TREE.exists() else Path(sysconfig.get_path("data")) / "share/pinfold/systemd/config.yaml"
OFFERED = re.compile(r"#((?! [^ ]).+)")  # a setting; "# " and a word is prose


def test_example_config_is_valid() -> None:
    loaded = load(EXAMPLE)
    assert loaded.config.cpuManagerPolicy == "static"
    assert "the configuration is valid" in describe_config_effects(loaded, TWO_SOCKETS)


def test_example_config_is_valid_with_optional_settings_uncommented(tmp_path: Path) -> None:
    lines = EXAMPLE.read_text().splitlines()
    offered = [found[1] if (found := OFFERED.fullmatch(line)) else line for line in lines]
    kubelet = "kubeletConfig: /var/lib/kubelet/config.yaml"
    assert kubelet in offered
    path = tmp_path / "config.yaml"
    path.write_text("\n".join(line for line in offered if line != kubelet))
    loaded = load(path)
    assert loaded.config.memoryManagerPolicy == "Static"
    assert loaded.config.cpuManagerPolicyOptions == {"full-pcpus-only": "true"}
    assert "the configuration is valid" in describe_config_effects(loaded, TWO_SOCKETS)


@pytest.mark.parametrize("name", ["pinfold.service", "sysusers.d/pinfold.conf", "tmpfiles.d/pinfold.conf"])
def test_systemd_files_are_shipped_next_to_the_example_config(name: str) -> None:
    assert (EXAMPLE.parent / name).is_file()


def test_unit_starts_before_the_kubelet_of_every_distribution() -> None:
    before = " ".join(re.findall(r"(?m)^Before=(.*)", (EXAMPLE.parent / "pinfold.service").read_text())).split()
    assert [unit for each in DISTRIBUTIONS for unit in each.units if not matching(before, unit)] == []
