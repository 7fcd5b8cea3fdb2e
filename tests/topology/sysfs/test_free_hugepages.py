"""Tests of reading the current number of free hugepages."""

from pathlib import Path

from pinfold.config.resolve.managers import read_free_hugepages
from pinfold.config.schema import Config
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.topology.discovery import free_hugepages
from pinfold.topology.sysfs.files import Sysfs
from pinfold.topology.sysfs.numa import read_hugepages
from tests.topology.sysfs.sysfs_tree import regular, write_tree

MIB = 2**20


def test_free_hugepage_bytes_are_reported_per_numa_node_and_page_size(tmp_path: Path) -> None:
    root = write_tree(tmp_path, regular(2, 1, 2, 2, 2, hugepages={2048: (512, 500), 1048576: (4, 1)}))
    assert free_hugepages(read_hugepages(Sysfs(root))) == {
        node: {"hugepages-2Mi": 1000 * MIB, "hugepages-1Gi": 1024 * MIB} for node in (0, 1)
    }


def test_hugepages_default_to_node_0_on_non_numa_machine(tmp_path: Path) -> None:
    pages = tmp_path / "sys/kernel/mm/hugepages/hugepages-2048kB"
    pages.mkdir(parents=True)
    (pages / "free_hugepages").write_text("3\n")
    (pages / "nr_hugepages").write_text("8\n")
    assert free_hugepages(read_hugepages(Sysfs(tmp_path))) == {0: {"hugepages-2Mi": 6 * MIB}}


def test_page_size_without_a_count_is_omitted(tmp_path: Path) -> None:
    (tmp_path / "sys/devices/system/node/node0/hugepages/hugepages-2048kB").mkdir(parents=True)
    assert free_hugepages(read_hugepages(Sysfs(tmp_path))) == {0: {}}


def test_configuration_controls_whether_free_pages_are_read(tmp_path: Path) -> None:
    root = str(write_tree(tmp_path, regular(2, 1, 2, 2, 2, hugepages={2048: (512, 500)})))
    warned = read_free_hugepages(Config.model_validate({"node": {"root": root}}))
    assert warned == FreeHugepages(FreeHugepagesRule.WARN, {node: {"hugepages-2Mi": 1000 * MIB} for node in (0, 1)})
    assert read_free_hugepages(Config.model_validate({"node": {"root": root, "freeHugepages": "ignore"}})) is None
