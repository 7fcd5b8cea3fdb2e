"""CPU topologies for selection tests, built from a text drawing or from regular dimensions."""

from pinfold.topology.machine import CPUTopology, RawCPU, discover


def drawn(drawing: str) -> CPUTopology:
    """Build a CPU topology from a text drawing.

    CPU ids joined by "+" form a core. "|" begins a NUMA node, ";" a socket, and "/" an uncore cache.
    "0+2 1+3 |; 4+6 5+7" is two sockets, each a NUMA node with two cores of two threads. Without a "/" the machine
    reports no caches.
    """
    numa = socket = uncore = 0
    caches = "/" in drawing
    cpus = []
    for core, word in enumerate(drawing.split()):
        if word[0].isdigit():
            cpus += [RawCPU(int(cpu), core, socket, numa, uncore if caches else None) for cpu in word.split("+")]
            continue
        numa += "|" in word
        socket += ";" in word
        uncore += "/" in word
    return discover(cpus)


def regular(cpus: int, *, sockets: int = 1, numa: int = 1, smt: int = 1, cache_cores: int = 0) -> CPUTopology:
    """Build a uniform machine, numbered as Linux does: the first thread of every core, then the second.

    cache_cores: cores per uncore cache; 0 if the machine reports none.
    numa: the number of NUMA nodes of the whole machine.
    """
    cores = cpus // smt
    return discover(
        RawCPU(
            id=core + thread * cores,
            core=core,
            socket=core * sockets // cores,
            numa=core * numa // cores,
            uncore=core // cache_cores if cache_cores else None,
        )
        for core in range(cores)
        for thread in range(smt)
    )
