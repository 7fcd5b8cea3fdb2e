"""A fake container runtime that stores the updates of a cpuset."""

from pinfold.enforcement.cgroups.errors import RuntimeCallError
from pinfold.enforcement.rules.leftovers import Cpuset, StoredSpec
from pinfold.model.cpuset import CPUSet


class StoringRuntime:
    """A runtime that has stored these CPUs for each container, and records the updates."""

    def __init__(self, **cpus):
        self.cpus = {name * 64: CPUSet.parse(text) for name, text in cpus.items()}
        self.asked, self.updates, self.silent = [], [], False

    def read_spec(self, container_id):
        if self.silent:
            raise RuntimeCallError("cri.sock", "UNAVAILABLE: no answer")
        self.asked.append(container_id[0])
        return StoredSpec(cpuset=Cpuset(self.cpus[container_id]))

    def update_spec(self, container_id, settings):
        self.updates.append((container_id[0], str(settings.cpus)))
