"""Decides when to migrate a node's allocations between the kubelet and pinfold.

A kubelet fails to start if its state file and its config have different policies (cpu_manager.go, Start).
pinfold converts the files only in that case, while the kubelet is down. An ordinary restart never migrates a node.
"""

from enum import Enum, auto
from typing import NamedTuple


class StaticPolicyFlags(NamedTuple):
    """Whether the CPU manager and the memory manager each use the static policy."""

    cpu: bool
    memory: bool

    def __str__(self) -> str:
        cpu, memory = "static" if self.cpu else "none", "Static" if self.memory else "None"
        return f"cpuManagerPolicy: {cpu} and memoryManagerPolicy: {memory}"


class MigrationStep(Enum):
    """The migration action to take while the kubelet is stopped."""

    WAIT = auto()  # the kubelet can start without a migration
    IMPORT = auto()
    EXPORT = auto()
    UNSUPPORTED = auto()  # the kubelet cannot start, and its new policies are neither disabled nor equal to pinfold's


def decide_migration(
    checkpoint_policies: StaticPolicyFlags, configured_policies: StaticPolicyFlags, pinfold_policies: StaticPolicyFlags
) -> MigrationStep:
    """Decide whether to import the allocations from the kubelet or export them to it.

    The goal is that the kubelet can start with its new configuration, and that no container changes CPUs.

    checkpoint_policies: the manager policies recorded in the kubelet's state files.
    configured_policies: the manager policies that the kubelet will use at its next start.
    pinfold_policies: the manager policies that pinfold uses.
    """
    if checkpoint_policies == configured_policies:
        return MigrationStep.WAIT
    if not any(configured_policies):
        return MigrationStep.IMPORT
    # an interrupted export has written some of the files
    is_growing = (
        configured_policies.cpu >= checkpoint_policies.cpu and configured_policies.memory >= checkpoint_policies.memory
    )
    return MigrationStep.EXPORT if configured_policies == pinfold_policies and is_growing else MigrationStep.UNSUPPORTED
