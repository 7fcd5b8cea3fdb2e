"""When a standalone pod is reduced to its peak request. Its init container is on NUMA node 0, and its app container on node 1."""

import json
import time

import pytest

from pinfold.daemon.enforce.passes import Enforcement
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.pins.exec_cgroups import ExecCgroups
from tests.daemon.simulation import Simulation
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2

PIDS = {"init": 100, "app": 101}


class Host(Simulation):
    def __init__(self, folder):
        super().__init__(folder)
        self.kernel = ScriptedV2(folder / "cgroup")
        self.configure(
            reservedSystemCPUs="0-1",
            memoryManagerPolicy="Static",
            reservedMemory=[{"numaNode": 0, "limits": {"memory": "100Mi"}}],
            topologyManagerPolicy="single-numa-node",
        )

    def build_enforcement(self):
        hierarchy = detect_hierarchy(self.kernel.root, self.kernel)
        cgroups = ExecCgroups(hierarchy)
        cgroups.ensure_parent_cgroup()
        enforcer = CgroupEnforcer(hierarchy, cgroups.find, time.monotonic)
        return Enforcement(enforcer=enforcer, exec_cgroups=cgroups, hierarchy=hierarchy, root=self.folder / "root")

    def put(self, memory):
        def container(name, **limits):
            return {"name": name, "image": "example", "resources": {"limits": limits}}

        spec = {
            "initContainers": [container("init", cpu="500m", memory="4Gi")],
            "containers": [container("app", cpu="3", memory=memory)],
        }
        manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db", "uid": "db"}, "spec": spec}
        (self.folder / "new").write_text(json.dumps(manifest))
        (self.folder / "new").rename(self.folder / "manifests/db.json")
        self.run()

    def start_container(self, name):
        self.call("exec-prepare", pod="db", container=name)
        self.kernel.run(self.enforcement.exec_cgroups.container_cgroup_path(ContainerCgroup("db", name)), PIDS[name])
        self.notify()

    def end_container(self, name):
        self.kernel.end(PIDS[name])
        self.notify()

    def reserve_and_repair(self, cpus):
        self.sighup(reservedSystemCPUs=cpus)
        assert self.state.pods["db"].degraded
        self.repair()
        self.run()
        assert not self.state.pods["db"].degraded

    @property
    def pinned_gib(self):
        return [node.memory["memory"].reserved >> 30 for node in self.state.grants.memory.machine.values()]


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    host.start()
    host.put("1Gi")
    host.start_container("init")
    assert host.pinned_gib == [4, 1]
    yield host
    host.kill()


def test_running_init_container_keeps_its_memory_through_a_resize_and_a_restart(host):
    host.put("2Gi")
    host.restart()
    assert host.pinned_gib == [4, 2]
    host.end_container("init")
    assert host.pinned_gib == [2, 2]


def test_running_init_container_keeps_its_memory_through_a_repair(host):
    host.reserve_and_repair("0-1,4")
    assert host.pinned_gib == [4, 1]
    host.end_container("init")
    host.start_container("app")
    assert host.pinned_gib == [3, 1]


@pytest.mark.long(light=True)
def test_repair_that_moves_a_running_app_container_leaves_no_surplus(host):
    host.end_container("init")
    host.start_container("app")
    host.reserve_and_repair("4-5")
    assert host.pinned_gib == [4, 0]
    host.reserve_and_repair("0-1")
    assert host.pinned_gib == [3, 1]
