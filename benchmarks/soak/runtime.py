"""Creates pod cgroups as a container runtime does, in a private subtree of the real hierarchy, and injects drift."""

import contextlib
import os
import random
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path, PurePosixPath

from pinfold.enforcement.cgroups.errors import OutsideParentError
from pinfold.enforcement.cgroups.hierarchy import Hierarchy, detect_hierarchy
from pinfold.errors import AgentError
from pinfold.model.cgroup_names import Driver
from pinfold.model.cgroup_settings import Settings
from pinfold.model.pod import QOSClass
from tests.enforcement.cgroups.cgroup_parent import remove_with_tasks
from tests.harness.cgroup_paths import pod_cgroup, qos_cgroup

_ROOT = Path("/sys/fs/cgroup")


class Runtime:
    """A simulated container runtime.

    subtree: its subtree, relative to the hierarchy. The kubelet's cgroupRoot is `/subtree`.
    """

    def __init__(self, hierarchy: Hierarchy, subtree: PurePosixPath) -> None:
        self._hierarchy = hierarchy
        self.subtree = subtree
        self.root = f"/{subtree}"
        self._containers: dict[str, tuple[PurePosixPath, str]] = {}  # pod UID -> its group, its container's id
        for qos in (QOSClass.GUARANTEED, QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
            hierarchy.create(qos_cgroup(Driver.CGROUPFS, qos, self.root))

    def container(self, uid: str, qos: QOSClass) -> str:
        """Create or replace the pod's container, and return its ID."""
        group = pod_cgroup(Driver.CGROUPFS, qos, uid, self.root)
        self.end(uid)
        ident = secrets.token_hex(32)
        self._containers[uid] = (group, ident)
        try:
            self._hierarchy.create(group / ident)
        except OutsideParentError:  # v1: the agent shrank the pod's cpuset between reading and copying it
            self._hierarchy.create(group / ident)
        return ident

    def end(self, uid: str) -> None:
        """Remove the pod's cgroups, if there are any."""
        group, _ = self._containers.pop(uid, (None, ""))
        if group is not None:
            self._hierarchy.remove(group)

    def own_children(self) -> list[str]:
        """Return the cgroups that the agent has created for its own pods."""
        own = self.subtree / "own"
        return self._hierarchy.children(own) if self._hierarchy.exists(own) else []

    def drift(self, rng: random.Random) -> bool:
        """Reset a random container to all CPUs without the agent's knowledge. Return False if there is none."""
        if not self._containers:
            return False
        group, ident = rng.choice(list(self._containers.values()))
        cpus, mems = self._hierarchy.read_effective_cpuset(self.subtree)
        with contextlib.suppress(AgentError):  # v1 rejects a cpuset that exceeds the parent's
            self._hierarchy.write(group, Settings(cpus=cpus, mems=mems))
            self._hierarchy.write(group / ident, Settings(cpus=cpus, mems=mems))
        return True


@contextmanager
def runtime() -> Iterator[Runtime | None]:
    """Yield the runtime and remove its cgroups afterwards. Yield None if cgroups cannot be created."""
    subtree = PurePosixPath(f"pinfold-soak-{os.getpid()}")
    try:
        hierarchy = detect_hierarchy(_ROOT)
        hierarchy.create(subtree)
        made = Runtime(hierarchy, subtree)
    except AgentError:
        yield None
        return
    try:
        yield made
    finally:
        remove_with_tasks(hierarchy, subtree)
