"""Adapts the example configuration to the host: `python -m pinfold.tools.installation.first_config < EXAMPLE`.

release/install.sh runs this module, and the Debian package imports it.
"""

import sys

from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet
from pinfold.tools.installation.host import Host
from pinfold.topology.discovery import policy_machine
from pinfold.topology.machine import CPUTopology
from pinfold.topology.sysfs.reader import read_topology


def choose_reserved_cpus(topology: CPUTopology) -> CPUSet:
    """Return the first online core, or only its first CPU if the machine has no other core."""
    core = min(map(CPUSet, topology.core_masks.values()), key=min)
    return core if core != topology.all else CPUSet.of([min(core)])


def adapt_example(text: str, host: Host) -> str:
    """Return the example configuration with this host's reserved CPUs.

    In a chroot it is unchanged, because the image may boot on a machine with other CPUs.
    """
    if not host.is_booted:
        return text
    try:
        reserved = choose_reserved_cpus(policy_machine(read_topology(host.root)).topology)
    except AgentError:  # the agent reports this when it starts
        return text
    return text.replace('reservedSystemCPUs: "0"', f'reservedSystemCPUs: "{reserved}"')


if __name__ == "__main__":
    sys.stdout.write(adapt_example(sys.stdin.read(), Host()))
