"""The configuration, resolved against this machine's topology. rules.py builds it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES, Change
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.queue import QUEUE_LABEL
from pinfold.model.state import PolicyInForce, State
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.hugepages import FreeHugepages
from pinfold.policies.node_fit import NodeCapacity


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopOptions:
    """The options of the reconcile loop. Changing them does not affect existing allocations."""

    manifests: Path | None = None  # the directory of static pods, if configured
    poll_seconds: float = 3600.0  # interval between reads of the manifest directory
    resync_seconds: float = 3600.0  # interval between checks of all cgroups
    strict_pod_quota: bool = False
    cfs_quota: bool = True
    hugepages_are_memory: bool = False  # see `CgroupOptions`
    host_isolation: frozenset[IsolationTarget] = frozenset()  # the parts that `enforcement.hostIsolation` enables
    isolates_by_default: bool = False  # that key is not set, and this is no Kubernetes node
    free_hugepages: Callable[[], FreeHugepages | None] = lambda: None  # reads the kernel's counts; None if ignored
    # like `free_hugepages`, but set only if a hugepage shortage rejects pods
    reported_hugepages: Callable[[], FreeHugepages | None] = lambda: None
    root: Path = Path("/")  # contains the sys/ in which devices are looked up
    queue_label: str = QUEUE_LABEL  # the pod label that names a pod's queue
    has_accountant: bool = True


@dataclass(frozen=True, slots=True)
class NodeRules:
    """The configuration resolved against this machine's topology; rebuilt after a reload or a hotplug event."""

    managers: Managers
    node: NodeCapacity
    policy: PolicyInForce
    boot_id: str = ""
    tolerance_bytes: int = DEFAULT_TOLERANCE_BYTES  # the allowed difference in a NUMA node's memory between boots
    confirm_added: bool = False  # whether added CPUs need an administrator's confirmation
    options: LoopOptions = field(default_factory=LoopOptions)

    def has_rebooted_since(self, state: State) -> bool:
        """Return whether `state` is known to have been saved before the machine last booted."""
        return bool(self.boot_id and state.boot_id) and self.boot_id != state.boot_id

    def policy_change_since(self, state: State) -> Change:
        """Return the change from the policy saved in `state` to the current policy.

        A new state (generation 0) is treated as having no previous policy.
        """
        return self.policy_change_from(state.policy if state.generation else None)

    def policy_change_from(self, previous: PolicyInForce | None) -> Change:
        """Return the change from a previous policy to the current one.

        previous: the previous policy; None for kubelet checkpoints, which do not record it.
        """
        return Change(previous, self.policy, self.tolerance_bytes, self.confirm_added)
