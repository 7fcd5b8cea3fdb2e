"""Tests of topology discovery on a symmetric machine with one missing, corrupt or unusual file at a time."""

from dataclasses import replace
from pathlib import Path

import pytest

from pinfold.config.resolve.managers import compute_capacity
from pinfold.config.schema import Config
from pinfold.model.cpuset import CPUSet
from pinfold.topology.discovery import policy_machine
from pinfold.topology.hardware import NodeKind
from pinfold.topology.sysfs.files import SysfsError
from pinfold.topology.sysfs.reader import read_topology
from tests.topology.sysfs.sysfs_reading import groups, read_edited
from tests.topology.sysfs.sysfs_tree import Style, TreeCPU, format_mask, regular, write_tree

CPU = "sys/devices/system/cpu"
NODE = "sys/devices/system/node"


# --- online CPUs ---


def test_reads_the_topology_of_this_host() -> None:
    topology = read_topology(Path("/"))
    assert topology.lists.online
    assert [cpu.id for cpu in topology.cpus] == list(topology.lists.online)


def test_cpu_is_assumed_online_when_online_files_are_missing(tmp_path: Path) -> None:
    machine = regular(cores=4)
    cpus = tuple(replace(cpu, online=cpu.id != 2) for cpu in machine.cpus)
    topology = read_edited(tmp_path, replace(machine, cpus=cpus), {f"{CPU}/cpu3/online": None}, Style(cpu_lists=False))
    assert str(topology.lists.online) == "0-1,3"
    assert str(topology.lists.offline) == "2"
    assert topology.lists.possible is None


def test_offline_cpu_that_a_cache_still_lists_is_not_in_that_cache(tmp_path: Path) -> None:
    machine = regular(caches=2, cores=2)
    cpus = tuple(replace(cpu, online=cpu.id != 3) for cpu in machine.cpus)
    topology = read_edited(tmp_path, replace(machine, cpus=cpus), {f"{CPU}/cpu2/cache/index3/shared_cpu_list": "2-3"})
    assert [(str(cache.cpus), cache.level) for cache in topology.llc] == [("0-1", 3), ("2", 3)]


def test_cpu_without_topology_or_online_file_is_treated_as_offline(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/online": None for n in (1, 2, 3)}
    topology = read_edited(tmp_path, regular(), {**edits, f"{CPU}/cpu3/topology": None}, Style(cpu_lists=False))
    assert str(topology.lists.online) == "0-2"


def test_online_cpus_can_be_derived_from_offline_list(tmp_path: Path) -> None:
    for cpu in range(4):
        (tmp_path / CPU / f"cpu{cpu}").mkdir(parents=True)
    (tmp_path / CPU / "offline").write_text("3-1023\n")
    topology = read_topology(tmp_path)
    assert str(topology.lists.online) == "0-2"
    assert groups(topology.packages) == ["0-2"]
    assert groups(topology.cores) == ["0", "1", "2"]
    assert topology.llc_is_package


def test_empty_online_list_falls_back_to_per_cpu_files(tmp_path: Path) -> None:
    topology = read_edited(tmp_path, regular(), {f"{CPU}/online": "\n"})
    assert str(topology.lists.online) == "0-3"
    assert f"{CPU}/online is empty; using the per-CPU files instead" in topology.notes


def test_truncated_online_cpu_list_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(SysfsError, match=r"cpu/online: truncated: it ends after 0-1, but cpu2/online is 1"):
        read_edited(tmp_path, regular(), {f"{CPU}/online": "0-1"})


def test_untruncated_online_cpu_list_overrides_per_cpu_files(tmp_path: Path) -> None:
    topology = read_edited(tmp_path, regular(), {f"{CPU}/online": "0-1\n"})
    assert str(topology.lists.online) == "0-1"
    assert any("omits CPUs" in note for note in topology.notes)


def test_offline_cpus_are_removed_from_masks(tmp_path: Path) -> None:
    machine = regular(1, 1, 1, 2, 2)
    cpus = tuple(replace(cpu, online=cpu.id != 1) for cpu in machine.cpus)
    topology = read_edited(tmp_path, replace(machine, cpus=cpus), {})
    assert groups(topology.cores) == ["0", "2-3"]
    assert str(topology.numa[0].cpus) == "0,2-3"
    assert topology.threads_per_core == (1, 2)


@pytest.mark.parametrize("part", ["", "sys", CPU])
def test_non_sysfs_directory_is_rejected(tmp_path: Path, part: str) -> None:
    (tmp_path / part).mkdir(parents=True, exist_ok=True)
    with pytest.raises(SysfsError, match=f"{tmp_path}/{CPU}: no online CPU found"):
        read_topology(tmp_path)


def test_cpu_numbers_beyond_the_kernel_limit_are_rejected(tmp_path: Path) -> None:
    (tmp_path / CPU / "cpu99999999").mkdir(parents=True)
    with pytest.raises(SysfsError, match="cpu99999999"):
        read_topology(tmp_path)


def test_read_fails_when_topology_keeps_changing(tmp_path: Path) -> None:
    write_tree(tmp_path, replace(regular(), nodes=()))
    (tmp_path / NODE).mkdir()
    (tmp_path / NODE / "online").symlink_to("/proc/sys/kernel/random/uuid")  # different content on every read
    with pytest.raises(SysfsError, match="changed during each of 5 attempts"):
        read_topology(tmp_path)


# --- packages, cores, dies ---


def test_packages_are_derived_from_sibling_lists_if_package_ids_are_missing(tmp_path: Path) -> None:
    machine = regular(packages=2, cores=2)
    cpus = tuple(replace(cpu, package_id=-1) for cpu in machine.cpus)
    topology = read_edited(tmp_path, replace(machine, cpus=cpus), {})
    assert groups(topology.packages) == ["0-1", "2-3"]
    assert [package.id for package in topology.packages] == [-1, -1]


def test_assumes_one_package_when_package_information_is_missing(tmp_path: Path) -> None:
    machine = regular(packages=2, cores=2)
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/topology/package_cpus_list": None for n in range(4)}
    cpus = tuple(replace(cpu, package_id=None) for cpu in machine.cpus)
    assert groups(read_edited(tmp_path, replace(machine, cpus=cpus), edits).packages) == ["0-3"]


def test_missing_package_id_is_inferred_from_sibling_cpus(tmp_path: Path) -> None:
    topology = read_edited(tmp_path, regular(packages=2, cores=2), {f"{CPU}/cpu3/topology/physical_package_id": "-1\n"})
    assert groups(topology.packages) == ["0-1", "2-3"]
    assert any("using core_siblings instead" in note for note in topology.notes)


def test_package_is_not_split_when_sibling_lists_follow_numa_nodes(tmp_path: Path) -> None:
    """Some kernels did this with several nodes per package. The package ID is correct."""
    machine = regular(packages=2, nodes=2, cores=2)
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/topology/package_cpus_list": f"{n & ~1}-{n | 1}\n" for n in range(8)}
    assert groups(read_edited(tmp_path, machine, edits).packages) == ["0-3", "4-7"]


def test_packages_with_duplicate_ids_are_distinguished_by_sibling_lists(tmp_path: Path) -> None:
    """On some ia64 kernels the ID is per node, while the sibling sets and repeated core IDs show two packages."""
    machine = regular(packages=2, nodes=1, cores=4)
    edits: dict[str, str | None] = {}
    for cpu in range(8):
        edits[f"{CPU}/cpu{cpu}/topology/package_cpus_list"] = f"{cpu & ~1}-{cpu | 1}\n"
        edits[f"{CPU}/cpu{cpu}/topology/core_id"] = f"{cpu % 2}\n"
    topology = read_edited(tmp_path, machine, edits)
    assert groups(topology.packages) == ["0-1", "2-3", "4-5", "6-7"]
    assert groups(topology.cores) == [str(cpu) for cpu in range(8)]


def test_one_corrupt_package_cpu_list_does_not_change_the_packages(tmp_path: Path) -> None:
    machine = regular(packages=2, cores=3)
    cpus = tuple(replace(cpu, package_id=-1) for cpu in machine.cpus)
    topology = read_edited(tmp_path, replace(machine, cpus=cpus), {f"{CPU}/cpu1/topology/package_cpus_list": "1,4\n"})
    assert groups(topology.packages) == ["0-2", "3-5"]


def test_cores_are_derived_from_sibling_lists_if_core_ids_repeat(tmp_path: Path) -> None:
    machine = regular(cores=4, threads=2)
    cpus = tuple(replace(cpu, core_id=cpu.id // 2 % 2) for cpu in machine.cpus)
    assert groups(read_edited(tmp_path, replace(machine, cpus=cpus), {}).cores) == ["0-1", "2-3", "4-5", "6-7"]


@pytest.mark.parametrize("text", ["0-", "", "\0", "5\n", "1\n"])
def test_a_damaged_sibling_list_falls_back_to_the_mask(tmp_path: Path, text: str) -> None:
    edits: dict[str, str | None] = {f"{CPU}/cpu0/topology/core_cpus": f"{format_mask(CPUSet.of([0, 1]))}\n"}
    edits |= {f"{CPU}/cpu{cpu}/topology/core_cpus_list": text for cpu in (0, 1)}
    edits[f"{CPU}/cpu1/topology/core_cpus"] = edits[f"{CPU}/cpu0/topology/core_cpus"]
    topology = read_edited(tmp_path, regular(cores=2, threads=2), edits)
    if text == "1\n":  # valid for CPU 1, so only CPU 0 is left without a group
        assert groups(topology.cores) == ["0", "1", "2-3"]
    else:
        assert groups(topology.cores) == ["0-1", "2-3"]


def test_siblings_are_inferred_from_core_ids_when_sibling_lists_are_missing(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/topology/core_cpus_list": None for n in range(4)}
    topology = read_edited(tmp_path, regular(cores=2, threads=2), edits)
    assert groups(topology.cores) == ["0-1", "2-3"]
    assert any("no usable sibling list" in note for note in topology.notes)


def test_dies_are_detected_from_die_ids_or_cpu_lists(tmp_path: Path) -> None:
    machine = regular(packages=2, cores=4)
    by_id = tuple(replace(cpu, die_id=cpu.id % 4 // 2) for cpu in machine.cpus)
    by_list = tuple(replace(cpu, die_id=-1, die=CPUSet.of([cpu.id & ~1, cpu.id | 1])) for cpu in machine.cpus)
    expected = ["0-1", "2-3", "4-5", "6-7"]
    assert groups(read_edited(tmp_path / "id", replace(machine, cpus=by_id), {}).dies) == expected
    assert groups(read_edited(tmp_path / "list", replace(machine, cpus=by_list), {}).dies) == expected


def test_single_core_clusters_are_ignored(tmp_path: Path) -> None:
    single: dict[str, str | None] = {f"{CPU}/cpu{n}/topology/cluster_cpus_list": f"{n}\n" for n in range(4)}
    pairs: dict[str, str | None] = {f"{CPU}/cpu{n}/topology/cluster_cpus_list": f"{n & ~1}-{n | 1}\n" for n in range(4)}
    assert read_edited(tmp_path / "single", regular(), single).clusters is None
    assert groups(read_edited(tmp_path / "pairs", regular(), pairs).clusters) == ["0-1", "2-3"]


# --- caches ---


def test_caches_are_identified_by_cpu_set_instead_of_id(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/cache/index3/id": "0\n" for n in range(8)}
    assert groups(read_edited(tmp_path, regular(caches=2), edits).llc) == ["0-3", "4-7"]


def test_last_level_cache_is_the_highest_level_non_instruction_cache(tmp_path: Path) -> None:
    machine = regular(cores=2)
    cpus = tuple(
        replace(cpu, caches=(cpu.caches[3], cpu.caches[0], cpu.caches[2], cpu.caches[1])) for cpu in machine.cpus
    )
    topology = read_edited(tmp_path, replace(machine, cpus=cpus), {f"{CPU}/cpu0/cache/index0/type": "Instruction\n"})
    assert [(cache.level, str(cache.cpus)) for cache in topology.llc] == [(3, "0-1")]  # CPU 1 names CPU 0


def test_last_level_cache_defaults_to_package_without_cache_information(tmp_path: Path) -> None:
    machine = regular(packages=2, cores=2)
    topology = read_edited(tmp_path, replace(machine, cpus=tuple(replace(cpu, caches=()) for cpu in machine.cpus)), {})
    assert groups(topology.llc) == ["0-1", "2-3"]
    assert topology.llc_is_package


def test_cache_level_with_empty_cpu_list_is_skipped(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/cache/index3/shared_cpu_list": "\n" for n in range(4)}
    topology = read_edited(tmp_path, regular(cores=2, threads=2), edits)
    assert [(cache.level, str(cache.cpus)) for cache in topology.llc] == [(2, "0-1"), (2, "2-3")]


def test_last_level_cache_is_determined_per_cpu_if_cache_layouts_differ(tmp_path: Path) -> None:
    def without_l3(cpu: TreeCPU) -> TreeCPU:
        caches = tuple(replace(cache, cpus=CPUSet.parse("0-1")) if cache.level == 3 else cache for cache in cpu.caches)
        return replace(cpu, caches=caches if cpu.id < 2 else caches[:3])

    machine = regular(cores=4)
    topology = read_edited(tmp_path, replace(machine, cpus=tuple(map(without_l3, machine.cpus))), {})
    assert [(cache.level, str(cache.cpus)) for cache in topology.llc] == [(3, "0-1"), (2, "2"), (2, "3")]


def test_cache_spanning_several_packages_produces_a_warning(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{CPU}/cpu{n}/cache/index3/shared_cpu_list": "0-3\n" for n in range(4)}
    topology = read_edited(tmp_path, regular(packages=2, cores=2), edits)
    assert (
        "last-level cache is reported as shared by several sockets; not used for placement: CPUs 0-3" in topology.notes
    )


# --- NUMA ---


def test_machine_without_numa_directories_has_one_node(tmp_path: Path) -> None:
    machine = replace(regular(packages=2), nodes=(), meminfo_kib=1024)
    pages: dict[str, str | None] = {"sys/kernel/mm/hugepages/hugepages-2048kB/nr_hugepages": "3\n"}
    (node,) = read_edited(tmp_path, machine, pages).numa
    assert (node.id, node.kind, str(node.cpus), node.memory_bytes) == (0, NodeKind.FALLBACK, "0-7", 1 << 20)
    assert node.distances == (10,)
    assert [(size.size_kib, size.nr, size.free) for size in node.hugepages] == [(2048, 3, None)]


@pytest.mark.parametrize(
    ("edits", "kind"),
    [
        ({f"{NODE}/node1/cpulist": "\n"}, NodeKind.MEMORY_ONLY),
        ({f"{NODE}/node1/meminfo": "Node 1 MemTotal:       0 kB\n"}, NodeKind.CPU_ONLY),
        ({f"{NODE}/node1/cpulist": "\n", f"{NODE}/node1/meminfo": None}, NodeKind.EMPTY),
        ({f"{NODE}/node1/meminfo": None}, NodeKind.CPU_MEMORY_UNKNOWN),
        ({f"{NODE}/node1/meminfo": "Node 1 MemTo"}, NodeKind.CPU_MEMORY_UNKNOWN),
        ({}, NodeKind.CPU_AND_MEMORY),
    ],
)
def test_classifies_numa_node_kinds(tmp_path: Path, edits: dict[str, str | None], kind: NodeKind) -> None:
    assert read_edited(tmp_path, regular(packages=2), edits).numa[1].kind is kind


def test_memory_only_numa_node_reports_nearest_cpus(tmp_path: Path) -> None:
    machine = regular(packages=3, cores=1)
    empty: dict[str, str | None] = {f"{NODE}/node2/cpulist": "\n", f"{NODE}/node2/distance": "30 20 10\n"}
    told = {**empty, f"{NODE}/node2/access0/initiators/node0/uevent": "\n"}
    assert str(read_edited(tmp_path / "distance", machine, empty).numa[2].local_cpus) == "1"
    assert str(read_edited(tmp_path / "initiators", machine, told).numa[2].local_cpus) == "0"


def test_distances_are_read_correctly_with_sparse_numa_node_ids(tmp_path: Path) -> None:
    machine = regular(packages=2)
    nodes = (machine.nodes[0], replace(machine.nodes[1], id=8))
    topology = read_edited(tmp_path, replace(machine, nodes=nodes), {})
    assert [(node.id, node.distances) for node in topology.numa] == [(0, (10, 21)), (8, (21, 10))]


def test_cpu_listed_by_several_numa_nodes_belongs_to_the_lowest(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{NODE}/node1/cpulist": "2,4-6\n"}
    topology = read_edited(tmp_path, regular(packages=2), edits)
    assert [cpu.node for cpu in topology.cpus] == [0, 0, 0, 0, 1, 1, 1, None]
    assert "some CPUs are listed by several NUMA nodes; the lowest node is used: CPUs 2" in topology.notes
    assert "some CPUs are listed by no NUMA node: CPUs 7" in topology.notes


def test_corrupt_numa_cpulist_falls_back_to_cpumap_or_symlinks(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {
        f"{NODE}/node0/cpulist": "0-\n",
        f"{NODE}/node0/cpumap": "0000000f\n",
        f"{NODE}/node1/cpulist": None,
        f"{NODE}/node1/cpu5": "",
        f"{NODE}/node1/cpu99": "",
    }
    topology = read_edited(tmp_path, regular(packages=2), edits)
    assert [str(node.cpus) for node in topology.numa] == ["0-3", "5"]


def test_cpus_default_to_first_numa_node_when_cpulists_are_missing(tmp_path: Path) -> None:
    edits: dict[str, str | None] = {f"{NODE}/node{n}/cpulist": None for n in (0, 1)}
    topology = read_edited(tmp_path, regular(packages=2), edits)
    assert {cpu.node for cpu in topology.cpus} == {0}
    assert any("no NUMA node lists an online CPU" in note for note in topology.notes)


@pytest.mark.parametrize("row", ["10 x\n", "10,21\n", "-1 3\n"])
def test_corrupt_numa_distances_are_ignored_with_a_warning(tmp_path: Path, row: str) -> None:
    topology = read_edited(tmp_path, regular(packages=2), {f"{NODE}/node0/distance": row})
    assert topology.numa[0].distances is None
    assert any("distance" in note for note in topology.notes)


def test_hugepage_sizes_come_from_the_directory_names(tmp_path: Path) -> None:
    machine = regular(hugepages={64: (1, 0), 16777216: (2, 2), 2048: (0, 0)})
    assert [(size.size_kib, size.nr) for size in read_edited(tmp_path, machine, {}).numa[0].hugepages] == [
        (64, 1),
        (2048, 0),
        (16777216, 2),
    ]


def test_differing_capacities_indicate_hybrid_cores(tmp_path: Path) -> None:
    machine = regular()
    cpus = tuple(replace(cpu, capacity=(280, 1024)[cpu.id // 2]) for cpu in machine.cpus)
    hybrid = read_edited(tmp_path, replace(machine, cpus=cpus), {}).hybrid
    assert hybrid is not None
    assert hybrid.capacities == (280, 1024)


@pytest.mark.parametrize(
    ("total_kib", "each", "noted"),
    [
        pytest.param(4 << 20, 2 << 30, True, id="a system container has a part of the host's memory"),
        pytest.param(62 << 20, 32 << 30, False, id="an old kernel keeps some for itself"),
        pytest.param(64 << 20, 32 << 30, False, id="all of it"),
    ],
)
def test_memory_capacity_is_capped_by_enclosing_container_limit(
    tmp_path: Path, total_kib: int, each: int, *, noted: bool
) -> None:
    """Source: lxc/lxcfs#731. A kubelet takes its capacity from /proc/meminfo."""
    machine = replace(regular(packages=2, memory_kib=32 << 20), meminfo_kib=total_kib)
    topology = read_topology(write_tree(tmp_path, machine))
    seen = policy_machine(topology)
    assert [amounts["memory"] for amounts in seen.numa_memory.values()] == [each, each]
    assert str(compute_capacity(seen, Config())["memory"].value()) == str(total_kib << 10)
    assert any("/proc/meminfo has 4096 MiB" in note for note in topology.notes) is noted


@pytest.mark.parametrize(("number", "expected"), [(1023, [0, 1023]), (1024, [0])])
def test_numa_node_above_the_highest_id_is_ignored(tmp_path: Path, number: int, expected: list[int]) -> None:
    machine = regular(packages=2)
    nodes = (machine.nodes[0], replace(machine.nodes[1], id=number))
    assert [node.id for node in read_edited(tmp_path, replace(machine, nodes=nodes), {}).numa] == expected
