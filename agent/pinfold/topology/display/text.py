"""Renders the text tree of `pinfold topology`, and builds the nested blocks that the SVG diagram also uses.

Sockets, NUMA nodes and caches do not always nest: a NUMA node can span two sockets, and an L3 cache two NUMA nodes.
The coarser level goes outside, and a block that spans several parents is marked as partial.
"""

import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum

from pinfold.model.cpuset import CPUSet
from pinfold.model.text.byte_sizes import format_bytes
from pinfold.model.text.plurals import format_count
from pinfold.model.text.safe_text import visible
from pinfold.support.display.terminal_text import unwrapped
from pinfold.topology.hardware import Cache, Device, NUMANode, Topology


class TreeLevel(StrEnum):
    """The topology level of a block. The values are also the CSS classes in the diagram."""

    SOCKET = "socket"
    DIE = "die"
    NUMA_NODE = "node"
    CACHE = "cache"


@dataclass(frozen=True, slots=True)
class Block:
    """A socket, die, NUMA node or cache in the topology tree."""

    level: TreeLevel
    name: str
    facts: tuple[str, ...]  # details shown next to the name
    cpus: CPUSet  # its online CPUs within the surrounding block
    whole: bool  # False if it also has CPUs outside the parent block
    inner: tuple[Block, ...]
    cores: tuple[CPUSet, ...]  # the cores of `cpus`, only in innermost blocks


@dataclass(frozen=True, slots=True)
class _CPUGroup:
    name: str
    facts: tuple[str, ...]
    cpus: CPUSet


type _Layer = tuple[TreeLevel, Sequence[_CPUGroup]]


def topology_blocks(topology: Topology) -> tuple[Block, ...]:
    """Return the top level of the topology tree, usually the sockets, ordered by lowest CPU. Each online CPU appears once."""
    layers: list[_Layer] = [
        (TreeLevel.SOCKET, _group_cpus_by_socket(topology)),
        (TreeLevel.NUMA_NODE, _group_cpus_by_numa_node(topology)),
    ]
    if topology.dies is not None and _is_distinct_topology_level(topology.dies, topology):
        layers.append(
            (TreeLevel.DIE, [_CPUGroup(f"die {index}", (), cpus) for index, cpus in enumerate(topology.dies)])
        )
    if _should_show_caches(topology):
        layers.append(
            (
                TreeLevel.CACHE,
                [_CPUGroup(_format_cache_name(cache), _format_cache_size(cache), cache.cpus) for cache in topology.llc],
            )
        )
    layers.sort(key=lambda layer: (len(layer[1]), list(TreeLevel).index(layer[0])))
    return _build_block_tree(topology.lists.online, layers, topology.cores)


def _should_show_caches(topology: Topology) -> bool:
    """Return whether the tree should show last-level caches.

    Caches are shown if at least one is shared by several cores. They are hidden if any cache spans sockets, because
    that indicates unreliable kernel data.
    """
    package = {cpu.id: cpu.package for cpu in topology.cpus}
    if any(len({package[cpu] for cpu in cache.cpus}) > 1 for cache in topology.llc):
        return False
    return any(cache.level is not None and cache.cpus not in topology.cores for cache in topology.llc)


def _is_distinct_topology_level(groups: Sequence[CPUSet], topology: Topology) -> bool:
    """Return whether these CPU groups differ from both the machine's sockets and its cores."""
    return tuple(groups) not in (tuple(package.cpus for package in topology.packages), topology.cores)


def _build_block_tree(cpus: CPUSet, layers: Sequence[_Layer], cores: Sequence[CPUSet]) -> tuple[Block, ...]:
    if not layers:
        return ()
    (level, groups), rest = layers[0], layers[1:]
    blocks = []
    for group in groups:
        if part := group.cpus & cpus:
            inner = _build_block_tree(part, rest, cores)
            own = () if inner else tuple(shared for core in cores if (shared := core & part))
            blocks.append(Block(level, group.name, group.facts, part, group.cpus <= cpus, inner, own))
    return tuple(blocks)


def _group_cpus_by_socket(topology: Topology) -> list[_CPUGroup]:
    """Return one CPU group per socket.

    Each socket is labelled with its kernel ID, as in the allocation policies. If the kernel's IDs are not unique, the
    socket's lowest CPU ID is used instead.
    """
    ids = [package.id for package in topology.packages]
    unique = len(set(ids)) == len(ids) and all(package_id is not None and package_id >= 0 for package_id in ids)
    return [_CPUGroup(f"socket {row.id if unique else row.key}", (), row.cpus) for row in topology.packages]


def _group_cpus_by_numa_node(topology: Topology) -> list[_CPUGroup]:
    """Return the CPU group of each NUMA node. A CPU listed by several nodes is assigned to only one."""
    groups = []
    for node in topology.numa:
        cpus = CPUSet.of(cpu.id for cpu in topology.cpus if cpu.node == node.id)
        if cpus:
            groups.append(_CPUGroup(f"NUMA node {node.id}", node_facts(node), cpus))
    if without_node := CPUSet.of(cpu.id for cpu in topology.cpus if cpu.node is None):
        groups.append(_CPUGroup("no NUMA node", (), without_node))
    return sorted(groups, key=lambda group: min(group.cpus))


def node_facts(node: NUMANode) -> tuple[str, ...]:
    """Describe the memory and huge pages of a NUMA node."""
    if node.memory_bytes is None:
        memory = "memory unknown"
    else:
        memory = format_bytes(node.memory_bytes) if node.memory_bytes else "no memory"
    pages = (
        f"{format_count(size.nr, 'huge page')} of {format_bytes(size.size_kib * 1024)}"
        + (f" ({size.free} free)" if size.free is not None else "")
        for size in node.hugepages
        if size.nr
    )
    return (memory, *pages)


def _format_cache_name(cache: Cache) -> str:
    """Return a cache's name, such as "L3", or a placeholder if sysfs reports no cache."""
    return "no cache reported" if cache.level is None else f"L{cache.level}"


def _format_cache_size(cache: Cache) -> tuple[str, ...]:
    """Return the formatted cache size, if it is known."""
    return () if cache.size_kib is None else (format_bytes(cache.size_kib * 1024),)


_DEVICE_KINDS = frozendict(network="network", gpu="GPU", nvme="NVMe")
WIDTH = 100
_CPUS_WIDTH = 28  # a longer CPU list shifts only the details on its own line


def render_lines(topology: Topology, terminal_width: int | None = None, devices: Sequence[Device] = ()) -> list[str]:
    """Render the text output of `pinfold topology`: a summary, the tree, CPU-less NUMA nodes, distances and notes.

    Lists and notes wrap at `WIDTH` columns, or earlier on a narrower terminal.
    """
    width = min(terminal_width or WIDTH, WIDTH)
    sections = (
        _render_summary(topology, width),
        _render_tree(topology_blocks(topology), width),
        _render_cpuless_nodes(topology),
        _render_numa_distances(topology),
        _render_devices(devices, width),
        _render_notes(topology, width),
    )
    return [*("", *lines) for lines in sections if lines][1:]


def _render_summary(topology: Topology, width: int) -> list[str]:
    threads = topology.threads_per_core
    parts = [
        format_count(len(topology.packages), "socket"),
        format_count(len(topology.numa), "NUMA node"),
        format_count(len(topology.cores), "core"),
        format_count(len(topology.cpus), "CPU"),
        f"{' or '.join(map(str, threads))} CPU{'s' if threads[-1] > 1 else ''} per core",
        _summarize_caches(topology),
    ]
    lines = [", ".join(parts)]
    lists = topology.lists
    known = {"online": lists.online, "offline": lists.offline, "present": lists.present, "possible": lists.possible}
    if lists.offline or any(cpus is not None and cpus != lists.online for cpus in (lists.present, lists.possible)):
        lines.append("CPUs " + ", ".join(f"{name} {cpus}" for name, cpus in known.items() if cpus))
    if topology.hybrid is not None:
        kinds = [f"{name} {cpus}" for name, cpus in topology.hybrid.pmu_groups]
        if topology.hybrid.capacities:
            kinds.append("capacities " + ", ".join(map(str, topology.hybrid.capacities)))
        kinds += [f"up to {khz // 1000} MHz {cpus}" for khz, cpus in topology.hybrid.frequency_groups]
        lines.append("hybrid: " + "; ".join(kinds))
    return [*textwrap.wrap(text, width, subsequent_indent="  ") for text in lines]


def _summarize_caches(topology: Topology) -> str:
    levels = sorted({cache.level for cache in topology.llc if cache.level is not None})
    if not levels:
        return "no cache reported"
    return f"last-level cache {'/'.join(f'L{level}' for level in levels)} in {format_count(len(topology.llc), 'group')}"


def _render_tree(blocks: Sequence[Block], width: int) -> list[str]:
    rows = [*_build_tree_rows(block, 0, width) for block in blocks]
    name_width = max(len(row[0]) for row in rows if row[1])
    cpus_width = min(_CPUS_WIDTH, max(len(row[1]) for row in rows))
    return [f"{name:<{name_width}}  {cpus:<{cpus_width}}  {facts}".rstrip() for name, cpus, facts in rows]


def _build_tree_rows(block: Block, depth: int, width: int) -> Iterator[tuple[str, str, str]]:
    """Yield a (name, CPUs, details) row for a topology tree node and each of its descendants.

    Rows that list cores use only the first column.
    """
    indent = "  " * depth
    facts = [*block.facts, *([] if block.whole else ["partial"])]
    yield indent + block.name, f"CPUs {block.cpus}", ", ".join(facts)
    for inner in block.inner:
        yield from _build_tree_rows(inner, depth + 1, width)
    if block.cores:
        for line in _render_cores(block.cores, indent + "  ", width):
            yield line, "", ""


def _render_cores(cores: Sequence[CPUSet], indent: str, width: int) -> Iterator[str]:
    """Yield lines that list the SMT siblings of each core. Without SMT, yield the core count and a CPU list instead."""
    if all(len(core) == 1 for core in cores):
        first = f"{indent}{format_count(len(cores), 'core')}  "
        words = str(CPUSet.of(min(core) for core in cores)).replace(",", ", ")
    else:
        first = f"{indent}{'core' if len(cores) == 1 else 'cores'}  "
        words = "  ".join(str(core) for core in cores)
    yield from textwrap.wrap(
        words,
        max(width, len(first) + 1),
        initial_indent=first,
        subsequent_indent=" " * len(first),
        break_on_hyphens=False,
    )


def _render_cpuless_nodes(topology: Topology) -> list[str]:
    lines = []
    for node in topology.numa:
        if not node.cpus:
            facts = [str(node.kind), *node_facts(node)]
            if node.local_cpus:
                facts.append(f"nearest CPUs {node.local_cpus}")
            lines.append(f"NUMA node {node.id}: {', '.join(facts)}")
    return lines


def _render_numa_distances(topology: Topology) -> list[str]:
    """Return the NUMA distance table, or no lines for a machine with a single NUMA node."""
    rows = [(node.id, node.distances) for node in topology.numa if node.distances is not None]
    if len(topology.numa) < 2 or not rows:
        return []
    ids = [node.id for node in topology.numa]
    distances = [*row for _, row in rows]
    width = max(len(str(cell)) for cell in (*ids, *distances)) + 2
    lines = ["distances" + "".join(f"{node:>{width}}" for node in ids)]
    lines += [f"{f'node {node}':>9}" + "".join(f"{cell:>{width}}" for cell in row) for node, row in rows]
    return [unwrapped(line) for line in lines]


def _render_devices(devices: Sequence[Device], width: int) -> list[str]:
    """List the devices with one entry for each NUMA node and kind."""
    names: dict[tuple[tuple[int, ...], str], list[str]] = {}
    for each in devices:
        names.setdefault((each.nodes, _DEVICE_KINDS[each.kind]), []).append(visible(each.name))
    lines = ["Devices"] if devices else []
    for (nodes, kind), own in sorted(names.items(), key=lambda each: (not each[0][0], each[0][0])):
        text = f"NUMA {','.join(map(str, nodes)) or 'unknown'}, {kind}: {' '.join(own)}"
        lines += textwrap.wrap(text, width, initial_indent="  ", subsequent_indent="    ", break_on_hyphens=False)
    return lines


def _render_notes(topology: Topology, width: int) -> list[str]:
    return [
        *textwrap.wrap(f"note: {note}", width, subsequent_indent="      ", break_long_words=False)
        for note in topology.notes
    ]
