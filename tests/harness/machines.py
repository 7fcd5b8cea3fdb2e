"""Captured and generated machines for the model-based tests, from fixtures/sysfs and from the optional corpus."""

from functools import cache
from pathlib import Path

from pinfold.topology.discovery import policy_machine
from pinfold.topology.machine import Machine
from pinfold.topology.sysfs.capture import open_sysroot
from pinfold.topology.sysfs.reader import read_topology
from tests.harness.shared import SHARED
from tests.topology.sysfs.sysfs_machines import FIXTURES

UNUSUAL = [
    FIXTURES / "gb200-like",  # NUMA nodes with only memory, and empty ones
    FIXTURES / "q-2s-cpu-only-node",
    FIXTURES / "q-2s-memonly-hmat",
    FIXTURES / "hybrid-p-e-cores",
    FIXTURES / "q-cpu0-offline-k61",  # offline siblings
    FIXTURES / "q-ppc64le-smt8-gaps",  # gaps in the CPU IDs
]
UNUSUAL_SHARED = [
    SHARED / "sysfs" / f"{name}.tar.xz"
    for name in (
        "x86-magnycours-8n48c-sparse",  # gaps in the NUMA IDs
        "fake-heteromemtiers",  # gaps, and NUMA nodes with only memory
        "ppc64-power7-lpar-8of64",  # offline cores, and a NUMA node with only memory
        "x86-alderlake-i7-1270p",  # hybrid cores
        "x86-xeon-4s16t-offline",  # offline siblings
    )
]
EVERY = [*sorted(FIXTURES.iterdir()), *sorted((SHARED / "sysfs").glob("*.tar.xz"))]


@cache
def read_machine(path: Path) -> Machine:
    with open_sysroot(path) as root:
        return policy_machine(read_topology(root))
