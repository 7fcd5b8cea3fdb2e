"""A node with the systemd driver, on a scripted kernel and a fake systemd."""

import time
from contextlib import contextmanager
from functools import partial
from pathlib import PurePosixPath

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.files import TimeLimitedCgroupFiles
from pinfold.enforcement.cgroups.hierarchy import write_cpus_in_batch
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.cgroups.units import UnitWriter
from pinfold.enforcement.passes.inheriting_cgroups import Inheritance
from pinfold.model.pod import QOSClass
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.daemon.scripted_node import Node, iterate
from tests.enforcement.cgroups.scripted_units import Subtree

OLD_LINUX = (5, 10)
KERNELS = [OLD_LINUX, (6, 1), (7, 3)]
BURSTABLE, BEST_EFFORT = QOSClass.BURSTABLE, QOSClass.BEST_EFFORT


class SystemdNode(Node):
    """A node with the systemd driver. `containers` has the cgroups of each pod's containers."""

    def __init__(self, folder):
        super().__init__(folder)
        self.systemd = Subtree(folder)
        self.systemd.kernel = self.kernel
        self.systemd.transient.mkdir(parents=True)
        self.containers = {}

    def cgroup(self, group, *args, **options):
        (self.systemd.transient / PurePosixPath(group).name).touch()
        return super().cgroup(group, *args, **options)

    def start_pod(self, name, qos=QOSClass.GUARANTEED, **cpus):
        if qos is QOSClass.GUARANTEED:
            self.containers[name] = self.run_pod(name, **cpus)
            return self.containers[name][0]
        parent, (instance,) = self.cgroup(self.top.pod_cgroup_path(qos, name)), self.list_pod(name, app="0.1")
        self.pods[name]["spec"]["containers"][0]["resources"] = {"requests": {"cpu": "10m"}} if qos is BURSTABLE else {}
        self.containers[name] = [self.cgroup(parent / f"crio-{instance}.scope", tasks=True)]
        return self.containers[name][0]

    def end_pod(self, name):
        parent = self.containers.pop(name)[0].parent
        for pid in self.hierarchy.list_pids(parent):
            self.kernel.end(pid)
        self.hierarchy.remove(parent)
        (self.systemd.transient / parent.name).unlink()
        del self.pods[name]

    def configured(self, group):
        return self.kernel.read(self.kernel.root / group / "cpuset.cpus")

    def effective(self, group):
        return self.kernel.read(self.kernel.root / group / "cpuset.cpus.effective")

    def look(self):
        self.daemon.call("look", {})

    def list_unapplied(self):
        pods = self.daemon.call("status", {"cached": True})["pods"]
        return [pod["name"] for pod in pods for entry in pod["containers"] if entry["enforcement"] != "applied"]

    def build_enforcement(self, *, inherits=True, has_systemd=True):
        groups = KubeletCgroups(self.hierarchy)
        units = UnitWriter(self.hierarchy, self.systemd.bus, files=self.kernel) if has_systemd else None
        persist = units and units.persist_as_properties
        batch = partial(write_cpus_in_batch, self.hierarchy, TimeLimitedCgroupFiles(BoundedCalls(60), self.kernel))
        if units is not None:
            batch = partial(units.write_batch, batch)
        return Enforcement(
            enforcer=CgroupEnforcer(
                units or self.hierarchy, groups.find, time.monotonic, on_converged=persist, write_batch=batch
            ),
            hierarchy=self.hierarchy,
            files=self.files,
            kubelet=groups,
            units=units,
            inheritance=Inheritance(self.hierarchy, groups, units) if inherits else None,
        )

    @contextmanager
    def running(self, *, inherits=True, has_systemd=True, **options):
        self.enforcement = self.build_enforcement(inherits=inherits, has_systemd=has_systemd)
        with (
            self.systemd.manager.listening(),
            self.agent(enforcement=self.enforcement, resync_seconds=3600.0, **options),
        ):
            self.look()
            self.look()
            yield self


def pin_pod(node):
    """Start a pod with one exclusive CPU, and return the calls to systemd and the cgroups that were written."""
    node.start_pod("pinned", app="1")
    node.kernel.writes.clear()
    node.systemd.manager.calls.clear()
    iterate(node)
    return len(node.systemd.asked), {PurePosixPath(path).parent for path, _ in node.kernel.writes}
