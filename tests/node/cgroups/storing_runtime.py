"""A fake container runtime that stores the updates of a cpuset."""

from __future__ import annotations

from agent.model.cpuset import CPUSet
from agent.node.cgroups.errors import RuntimeCallError


class StoringRuntime:
    """A runtime that stores the last cpuset that it received."""

    def __init__(self, **cpus):
        self.cpus = {name * 64: CPUSet.parse(text) for name, text in cpus.items()}
        self.asked, self.updates, self.silent = [], [], False

    def get_container_cpuset(self, container_id):
        if self.silent:
            raise RuntimeCallError("cri.sock", "UNAVAILABLE: no answer")
        self.asked.append(container_id[0])
        return self.cpus[container_id]

    def update(self, container_id, resources):
        self.updates.append((container_id[0], resources.cpuset_cpus))
