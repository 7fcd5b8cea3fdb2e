"""A kubelet's pods with pinned memory, on a scripted kernel with two NUMA nodes."""

from dataclasses import replace

import pytest

from pinfold.daemon.control.server import ControlServer
from pinfold.daemon.observe.memory import MemoryWatch
from pinfold.model.problems import ProblemKind
from pinfold.policies.managers import start
from pinfold.policies.memorymanager.hugepages import FreeHugepages, FreeHugepagesRule
from pinfold.status.formats.status_json import select_problems
from tests.daemon.scripted_node import Node
from tests.harness.forked import run_pinfold
from tests.harness.pinned_memory import GIB, write_meminfo, write_usage
from tests.harness.waiting import wait_until
from tests.policies.nodes import machine, managers
from tests.support.kube import servers

HUGE = "hugepages-2Mi"
MACHINE = machine({0: "0-3", 1: "4-7"}, {node: {"memory": 8 * GIB, HUGE: 100 << 20} for node in (0, 1)})
STATIC = managers(MACHINE, memory_policy="Static", topology_policy="single-numa-node")


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.fixture
def container(node):
    """The cgroup of the pod db, which has 64 MiB."""
    return node.kernel.root / node.run_pod("db", app="1")[0]


def set_size(node, resource: str, size: str) -> None:
    (spec,) = node.pods["db"]["spec"]["containers"]
    spec["resources"] = {kind: sizes | {resource: size} for kind, sizes in spec["resources"].items()}


def problems(node) -> str:
    return "\n".join(select_problems(node.status(), ProblemKind.MEMORY, "default/db"))


def wait_for_problem(node, text: str) -> None:
    wait_until(lambda: text in problems(node), lambda: problems(node))


def test_full_numa_node_is_a_problem_that_changes_neither_readiness_nor_admission(node, container):
    write_usage(container.parent, 24, 0)
    write_meminfo(node.folder, 0, free_mib=10, cache_mib=20)
    with node.agent(managers=STATIC):
        wait_for_problem(node, "NUMA node 0 cannot provide 10 MiB of the memory allocated to pod default/db")
        assert "cannot provide" in str(node.daemon.call("explain", {"pod": "db"}))
        node.list_pod("new", app="1")
        assert node.status()["ready"]
        assert node.manager.state.grants.memory.entries["new"]["app"][0].nodes == 0b01


@pytest.mark.parametrize("options", [{}, {"numa-allocation-strategy": "least-allocated"}], ids=["packed", "spread"])
def test_full_numa_node_suggests_spreading_unless_it_is_configured(node, container, options):
    write_usage(container.parent, 24, 0)
    write_meminfo(node.folder, 0, free_mib=10)
    with node.agent(managers=start(MACHINE, replace(STATIC.config, topology_options=options))):
        wait_for_problem(node, "NUMA node 0 cannot provide")
        assert ('{numa-allocation-strategy: "least-allocated"}' in problems(node)) == (not options)


def test_pods_are_read_early_only_if_their_numa_node_seems_to_have_filled_up(node, container):
    def sample(used_mib, free_mib):
        write_usage(container.parent, used_mib, 0)
        write_meminfo(node.folder, 0, free_mib=free_mib)
        watch.sample(node.manager.snapshot, now_seconds=0.0)
        return [size >> 20 for size in watch.missing_bytes.values()]

    with node.agent(managers=STATIC):
        node.status()
        watch = MemoryWatch(node.manager, node.daemon._enforcement, pytest.fail)
        assert sample(used_mib=24, free_mib=50) == []
        assert sample(used_mib=4, free_mib=50) == []  # the pod is not read yet
        assert sample(used_mib=4, free_mib=30) == [30]


def test_oom_kill_below_the_limit_names_the_numa_node(node, container):
    (container.parent / "memory.events").write_text("oom 1\noom_kill 1\n")
    with node.agent(managers=STATIC):
        assert problems(node) == ""
        (container.parent / "new").write_text("oom 1\noom_kill 2\n")
        (container.parent / "new").replace(container.parent / "memory.events")
        wait_for_problem(node, "below its limit, so NUMA node 0 probably ran out of memory")


@pytest.mark.long(light=True)
def test_widened_container_is_confined_again_only_when_its_memory_fits(node, container):
    with node.agent(managers=STATIC):
        set_size(node, "memory", "10Gi")
        wait_for_problem(node, "pod default/db may use the memory of all NUMA nodes")
        assert node.kernel.read(container / "cpuset.mems") == "0-1"
        write_usage(container.parent, 24, 500)
        write_meminfo(node.folder, 0, free_mib=999)
        set_size(node, "memory", "1Gi")
        assert "does not fit there now" in node.verdict()[1]
        assert (node.kernel.read(container / "cpuset.mems"), node.status()["ready"]) == ("0-1", True)
        write_meminfo(node.folder, 0, free_mib=1000)
        assert (node.verdict(), node.kernel.read(container / "cpuset.mems")) == (("applied", ""), "0")


@pytest.mark.long(light=True)
def test_status_of_one_pod_shows_only_its_own_memory_problems(node, container):
    node.pods["web"] = servers.pod("web", cpu="")
    socket = node.folder / "control.sock"
    with node.agent(managers=STATIC), ControlServer(socket, node.daemon.call):
        set_size(node, "memory", "10Gi")
        wait_for_problem(node, "all NUMA nodes while")
        shown = [run_pinfold("status", name, "--socket", socket).stdout for name in ("db", "web")]
    assert ["all NUMA nodes while" in text for text in shown] == [True, False]


def test_hugetlb_limits_that_the_kubelet_has_zeroed_are_restored(node, container):
    set_size(node, HUGE, "60Mi")
    with node.agent():
        files = [container.parent / f"hugetlb.{name}" for name in ("2MB.max", "2MB.rsvd.max", "1GB.max")]
        for file in files:
            file.write_text("0\n")
        node.status()
        assert [int(file.read_text()) for file in files] == [60 << 20, 60 << 20, 0]


def hugepages(rule: str, free_mib: list[int]):
    return lambda: FreeHugepages(
        FreeHugepagesRule(rule), {node: {HUGE: mib << 20} for node, mib in enumerate(free_mib)}
    )


def list_pending_pod(node) -> None:
    node.list_pod("db", app="1")
    node.pods["db"]["status"] |= {"phase": "Pending", "containerStatuses": []}
    set_size(node, HUGE, "60Mi")


def test_taken_hugepages_of_a_new_pod_are_logged_and_shown(node, caplog):
    list_pending_pod(node)
    with node.agent(managers=STATIC, free_hugepages=hugepages("warn", [20, 100])):
        wait_for_problem(node, "NUMA node 0 cannot provide 40 MiB of the hugepages-2Mi")
    assert any("HugepagesInUse" in str(vars(record)) for record in caplog.records)


def test_strict_check_leaves_a_pod_unplaced_until_its_hugepages_are_free(node):
    list_pending_pod(node)
    free_mib = [20, 100]
    with node.agent(managers=STATIC, free_hugepages=hugepages("refuse", free_mib)):
        node.status()
        assert "not enough free hugepages" in node.manager.state.pods["db"].unplaced.message
        free_mib[0] = 60
        node.status()
        assert node.manager.state.pods["db"].unplaced is None


def test_hugepages_that_a_running_pod_uses_itself_are_not_missing(node, container):
    set_size(node, HUGE, "60Mi")
    node.pods["new"] = node.pods["db"] | {
        "metadata": {"name": "new", "namespace": "default", "uid": "new"},
        "status": {},
    }
    (container.parent / "hugetlb.2MB.numa_stat").write_text(f"total={60 << 20} N0={60 << 20} N1=0\n")
    with node.agent(managers=STATIC, free_hugepages=hugepages("refuse", [40, 100])):
        assert (problems(node), node.manager.state.pods["db"].unplaced) == ("", None)
