"""The generated machines in fixtures/sysfs, and the command that regenerates them.

`python -m tests.topology.sysfs.sysfs_machines` rewrites the generated trees, every machine's `topology.golden` and
`topology.json`, and the archive that `pinfold demo` reads. Review the diff like code.
"""

import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from pinfold.model.cpuset import CPUSet
from pinfold.topology.display.encoding import render_json
from pinfold.topology.sysfs.capture import SAMPLE_MACHINE
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.topology_text import render_text
from tests.topology.sysfs.sysfs_tree import Style, TreeCache, TreeCPU, TreeMachine, TreeNode, regular, write_tree

REPOSITORY = Path(__file__).resolve().parents[3]
FIXTURES = REPOSITORY / "fixtures" / "sysfs"


def two_socket_smt() -> TreeMachine:
    """Return a typical server: two sockets with one NUMA node and one L3 each, and SMT siblings n/2 apart."""
    machine = regular(2, 1, 1, 8, 2, near_siblings=False, hugepages={2048: (1024, 1024), 1048576: (4, 4)})
    first, second = machine.nodes
    # The first node always has less memory, because the kernel and the firmware reserve some there.
    nodes = (replace(first, memory_kib=65_698_108), replace(second, memory_kib=66_050_988))
    return replace(machine, nodes=nodes, meminfo_kib=sum(node.memory_kib or 0 for node in nodes))


def old_kernel_masks() -> TreeMachine:
    """Return two single-core sockets with SMT, on a kernel without NUMA and without list files."""
    return replace(regular(2, 1, 1, 1, 2, cache_ids=False), nodes=(), meminfo_kib=4_143_612)


def hybrid_p_e_cores() -> TreeMachine:
    """Return four two-thread performance cores and one module of four efficiency cores, sharing one L3."""
    everybody, modules = CPUSet.of(range(12)), CPUSet.of(range(8, 12))
    cpus = []
    for cpu in range(12):
        siblings = CPUSet.of([cpu & ~1, cpu | 1]) if cpu < 8 else CPUSet.of([cpu])
        caches = (
            TreeCache(1, "Data", 48 if cpu < 8 else 32, siblings),
            TreeCache(1, "Instruction", 32 if cpu < 8 else 64, siblings),
            TreeCache(2, "Unified", 1280 if cpu < 8 else 2048, siblings if cpu < 8 else modules),
            TreeCache(3, "Unified", 12288, everybody, 0),
        )
        core_id = cpu // 2 * 4 if cpu < 8 else 8 + cpu
        cpus.append(TreeCPU(cpu, 0, core_id, siblings, everybody, die_id=0, die=everybody, caches=caches))
    return TreeMachine(
        cpus=tuple(cpus),
        nodes=(TreeNode(0, everybody, 16_156_228, (10,), {2048: (0, 0)}),),
        pmu_groups={"cpu_core": CPUSet.of(range(8)), "cpu_atom": modules},
    )


def s390_books() -> TreeMachine:
    """Return two books with one socket each. Both sockets have the ID 1, and core IDs restart in each book."""
    cpus = []
    for cpu in range(8):
        book = cpu // 4
        siblings = CPUSet.of([cpu & ~1, cpu | 1])
        socket = CPUSet.of(range(book * 4, book * 4 + 4))
        cpus.append(TreeCPU(cpu, 1, cpu % 4 // 2, siblings, socket, book_id=book, drawer_id=0))
    return TreeMachine(cpus=tuple(cpus), meminfo_kib=8_129_228)


def arm64_l3_per_node() -> TreeMachine:
    """Return two packages with large IDs and two nodes each, one L3 per node without cache IDs, and 64 KiB huge pages."""
    machine = regular(2, 2, 1, 4, 1, cache_ids=False, hugepages={64: (16, 16), 2048: (256, 256), 32768: (0, 0)})
    cpus = (
        replace(cpu, package_id=(36, 8442)[cpu.id // 8], die_id=-1, die=cpu.siblings, capacity=1024)
        for cpu in machine.cpus
    )
    return replace(machine, cpus=tuple(cpus))


def gb200_like() -> TreeMachine:
    """Return two packages, and eight NUMA nodes for each of four GPUs: one with the GPU's memory, and seven empty ones."""
    machine, ids = regular(2, 1, 1, 8, 1), range(34)

    def distance(one: int, other: int) -> int:
        low, high = sorted((one, other))
        if low == high:
            return 10
        if low >= 2:
            return 11 if (low - 2) // 8 == (high - 2) // 8 else 40
        return 40 if high == 1 else 80 if low == (high - 2) // 16 else 120

    nodes = [replace(node, memory_kib=480 << 20) for node in machine.nodes]
    nodes += [TreeNode(node, CPUSet(), 184 << 20 if node % 8 == 2 else 0) for node in ids[2:]]
    return TreeMachine(
        cpus=tuple(replace(cpu, caches=cpu.caches[-1:]) for cpu in machine.cpus),
        nodes=tuple(replace(node, distances=tuple(distance(node.id, other) for other in ids)) for node in nodes),
        meminfo_kib=sum(node.memory_kib or 0 for node in nodes),
    )


MACHINES: Mapping[str, tuple[TreeMachine, Style]] = {
    "two-socket-smt": (two_socket_smt(), Style()),
    "old-kernel-masks": (old_kernel_masks(), Style(masks=True, cpu_lists=False)),
    "hybrid-p-e-cores": (hybrid_p_e_cores(), Style()),
    "s390-books": (s390_books(), Style()),
    "arm64-l3-per-node": (arm64_l3_per_node(), Style()),
    "gb200-like": (gb200_like(), Style()),
}


def tree_files(root: Path) -> dict[str, str]:
    """Return the content of every file under sys/ and proc/, and the target of every link."""
    paths = (path for part in ("sys", "proc") for path in sorted((root / part).rglob("*")) if not path.is_dir())
    return {str(path.relative_to(root)): path.read_text(encoding="ascii") for path in paths}


def write_all() -> None:
    """Write built trees, golden files and the sample machine."""
    for name, (machine, style) in MACHINES.items():
        for part in ("sys", "proc"):
            shutil.rmtree(FIXTURES / name / part, ignore_errors=True)
        write_tree(FIXTURES / name, machine, style)
    for directory in sorted(FIXTURES.iterdir()):
        topology = read_topology(directory)
        (directory / "topology.golden").write_text(render_text(topology), encoding="utf-8")
        (directory / "topology.json").write_text(render_json(topology), encoding="utf-8")
    shutil.rmtree(SAMPLE_MACHINE)
    write_tree(SAMPLE_MACHINE, *MACHINES["two-socket-smt"])


if __name__ == "__main__":
    write_all()
