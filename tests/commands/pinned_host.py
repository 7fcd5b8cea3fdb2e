"""A simulated host with two services and two queues, and the values with which the services are pinned."""

import errno
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accountant.service import AccountantService
from pinfold.parts.queues.accounting.accountant import AccountantOptions
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.teams.accountant_connection import QueueAccess
from pinfold.topology.machine import RawCPU, discover
from tests.harness.service_node import PID, ROOT, Node
from tests.parts.teams.queued_host import LABEL, queue
from tests.policies import nodes

NAMES = ("db", "shop")  # a service and a container
CPU_LIMITS = {"small": 2, "large": 5}
CPU_QUOTAS = {"small": 1, "large": 4}
VALUES = {
    "cpu": ("1", "2", "2", "3", "4", "6", "500m"),
    "memory": ("64Mi", "256Mi", "1Gi"),
    "queue": ("", *CPU_LIMITS),
    "preemptible": (True, False),
    "prefer": ("", "whole-cores", "one-thread-per-core", "numa-node=0", "numa-node=1", "efficiency-cores"),
}
TOPOLOGY = discover(RawCPU(cpu, cpu % 4, cpu % 4 // 2, cpu % 4 // 2) for cpu in range(8))


class Host(Node):
    """A host with two threads per core and two NUMA nodes, whose workloads have a page cache that may be stuck."""

    def __init__(self, folder):
        super().__init__(folder)
        self.is_cache_stuck = False
        self._write, self.kernel.write = self.kernel.write, self.write_cgroup_file
        self.kills = []
        self.accountant = AccountantService(AccountantOptions(QueueOptions()), time.time, local_node="node")
        self.set_queues(*(queue(name, CPU_QUOTAS[name], limit) for name, limit in CPU_LIMITS.items()))

    def set_queues(self, *queues):
        self.accountant.apply_object_changes(QueueObjects(queues=queues))

    def write_cgroup_file(self, path, text):
        group = Path(path).parent
        if Path(path).name == "memory.reclaim":
            if self.is_cache_stuck:
                raise OSError(errno.EAGAIN, "try again")
            usage, cache = self.read_usage(group), int((group / "memory.stat").read_text().split()[1])
            return self.set_usage(group, usage - int(text), cache - int(text))
        if Path(path).name == "memory.max" and text.strip() != "max" and int(text) < self.read_usage(group):
            self.kills.append(group.name)
        return self._write(path, text)

    @contextmanager
    def running(self, memory_policy="None"):
        def read():
            return self.accountant.host_queues(LABEL, ResizeRule.PER_CONTAINER)

        machine = replace(nodes.machine({0: "0-3", 1: "4-7"}), topology=TOPOLOGY)
        managers = nodes.managers(machine, memory_policy=memory_policy)
        with self.agent(managers=managers, features=[QueueAccess(LABEL, read, read)]) as self.state_manager:
            yield

    def group(self, name):
        return self.kernel.root / ROOT / f"pinfold-pin.{name}.slice"

    def read_usage(self, group):
        return int((group / "memory.current").read_text()) if (group / "memory.current").exists() else 0

    def set_usage(self, group, usage, cache=0):
        (group / "memory.current").write_text(str(usage))
        (group / "memory.stat").write_text(f"inactive_file {cache}\n")

    def read_limit(self, name):
        text = (self.group(name) / "memory.max").read_text().strip()
        return None if text == "max" else int(text)

    def start(self, name):
        if name == "db":
            self.restart()
        else:
            self.hierarchy.create(ROOT / self.group(name).name / "libpod-1.scope")
            self.kernel.run(ROOT / self.group(name).name / "libpod-1.scope", PID + 1)
        self.look()

    def look(self):
        self.host.agent.call("look", {})

    def pin(self, name, **options):
        return super().pin(name, container=name != "db", **options)

    def observe(self):
        """Return everything that a rejected command must leave as it is."""
        state = self.state_manager.state
        records = {
            uid: (record.pod, record.phase, record.admitted_seconds, record.resize.state, record.resize.desired)
            for uid, record in state.pods.items()
        }
        groups = [self.group(name) for name in NAMES if f"pin.{name}" in state.pods]
        kernel = {group / file: (group / file).read_text() for group in groups for file in CGROUP_FILES}
        return self.files(), state.grants, records, kernel, sorted(self.state_manager.rejected)


CGROUP_FILES = ("cpuset.cpus", "cpuset.mems", "cpu.max", "memory.max")
