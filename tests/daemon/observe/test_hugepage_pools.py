"""The kernel sends no event when a hugepage pool is resized. The periodic check notices it."""

import pytest

from tests.daemon.simulation import GIB, Simulation


@pytest.fixture(params=["None", "Static"])
def node(request, tmp_path):
    """A node without hugepages, under each memory policy."""
    node = Simulation(tmp_path)
    if request.param == "Static":
        node.configure(memoryManagerPolicy="Static", reservedMemory=[{"numaNode": 0, "limits": {"memory": "100Mi"}}])
    write_pools(node, 0)
    node.start()
    yield node
    node.kill()


def write_pools(node, pages):
    for pool in node.folder.glob("root/sys/devices/system/node/node*/hugepages/hugepages-1048576kB"):
        for name in ("nr_hugepages", "free_hugepages"):
            (pool / name).write_text(f"{pages}\n")


def resize_pools(node, pages):
    write_pools(node, pages)
    node.call("look")
    node.run()


def test_rejected_pod_is_admitted_once_its_hugepages_exist(node):
    node.apply("switch", hugepages=2)
    assert not node.state.pods
    resize_pools(node, 2)
    assert list(node.state.pods) == ["switch"]


def test_removed_hugepages_are_not_allocated(node):
    resize_pools(node, 2)
    assert node.manager.node_capacity.allocatable["hugepages-1Gi"].value() == 4 * GIB
    resize_pools(node, 0)
    node.apply("switch", hugepages=1)
    assert not node.state.pods


def test_pod_keeps_its_allocation_while_its_hugepages_are_gone(node):
    resize_pools(node, 2)
    node.apply("switch", hugepages=2)
    before = node.state.grants
    resize_pools(node, 0)
    assert (node.state.grants.cpu, node.state.grants.memory.entries) == (before.cpu, before.memory.entries)
    assert (node.state.pods["switch"].degraded is not None) == bool(before.memory.entries)
    resize_pools(node, 2)
    assert (node.state.grants, node.state.pods["switch"].degraded) == (before, None)
