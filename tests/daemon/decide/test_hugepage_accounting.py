"""The agent learns from the mount options whether hugepages count against `memory.max`."""

from pathlib import Path

import pytest

from pinfold.checkpoints.mode import Mode
from pinfold.config.schema import Config
from pinfold.daemon.decide.rules import ConfiguredRules
from pinfold.daemon.decide.state import Snapshot
from pinfold.enforcement.cgroups.hugetlb import are_hugepages_charged_as_memory
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import EMPTY_STATE
from tests.harness.agents import TWO_SOCKETS

PLAIN = "32 24 0:27 / /sys/fs/cgroup rw,nosuid,relatime shared:8 - cgroup2 cgroup2 rw,nsdelegate,memory_recursiveprot"
CHARGED = f"{PLAIN},memory_hugetlb_accounting"
V1_MEMORY = "40 32 0:35 / /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory"
LOOK_ALIKE = "50 24 0:40 / /mnt/memory_hugetlb_accounting rw - tmpfs cgroup2 rw,memory_hugetlb_accounting"


def mount(root: Path, *lines: str) -> None:
    (root / "proc/self").mkdir(parents=True, exist_ok=True)
    (root / "proc/self/mountinfo").write_text("".join(f"{line}\n" for line in lines))


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        pytest.param([PLAIN], False, id="systemd 257"),
        pytest.param([LOOK_ALIKE, CHARGED], True, id="systemd 259"),
        pytest.param([CHARGED, V1_MEMORY], False, id="the memory controller is on cgroup v1"),
        pytest.param([PLAIN, LOOK_ALIKE], False, id="another file system"),
    ],
)
def test_the_option_of_the_cgroup2_mount_decides(tmp_path: Path, lines: list[str], expected: bool) -> None:
    mount(tmp_path, *lines)
    assert are_hugepages_charged_as_memory(tmp_path) == expected


def test_a_running_agent_follows_a_remount_that_adds_the_option(tmp_path: Path) -> None:
    (tmp_path / "sys").symlink_to(TWO_SOCKETS / "sys")
    mount(tmp_path, PLAIN)
    config = Config.model_validate({"node": {"root": str(tmp_path)}, "sources": {"manifests": {"path": str(tmp_path)}}})
    source = ConfiguredRules(config, lambda: config)

    def is_charged() -> bool:
        target = Snapshot(EMPTY_STATE, source.rediscover(CPUSet()), Mode.RELEASED).enforcement_target
        return target.cgroup_options().hugepages_are_memory

    assert (source.has_machine_changed(), is_charged()) == (False, False)
    mount(tmp_path, CHARGED)
    assert (source.has_machine_changed(), is_charged()) == (True, True)
    mount(tmp_path, PLAIN)
    assert (source.has_machine_changed(), is_charged()) == (False, True)
