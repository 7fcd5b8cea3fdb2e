"""Host processes that choose their own CPUs, on a simulated host. tests/node_vm uses real ones."""

import os
import shutil
import subprocess

import pytest

from pinfold.daemon.pins.confined_units import BEFORE_ALLOCATING_SECONDS, ConfinedUnits
from pinfold.enforcement.affinities import AffinityReader
from pinfold.enforcement.rules.own_affinity import REMEMBERED_SECONDS
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.isolation.scripted_host import ScriptedHost, goal

SERVICES = IsolationTarget.SERVICES
FEED, CRON, SESSION = "system.slice/feed.service", "system.slice/cron.service", "user.slice/session-1.scope"


@pytest.fixture
def host(tmp_path_factory):
    host = ScriptedHost(tmp_path_factory.mktemp("h"))
    host.cgroup("user.slice")
    host.cgroup("init.scope")
    host.requested[1] = "init.scope", CPUSet.parse("0-7")
    host.run(CRON, "0-7")
    return host


def confined(host):
    return [str(each) for each in host.isolator().read_confinements(goal("").workloads)[0]]


@pytest.mark.parametrize(
    ("processes", "expected"),
    [
        pytest.param(["2"], ["2"], id="taskset"),
        pytest.param(["4-7", "4-7"], ["4-7"], id="numactl"),
        pytest.param(["0-7", "2", "3"], ["2", "3"], id="children of a start script"),
        pytest.param(["0-3", "4-7"], ["0-3", "4-7"], id="one instance for each NUMA node"),
        pytest.param(["2 3"], ["2-3"], id="threads on some CPUs"),
        pytest.param(["0-7 2", "3 0-7"], [], id="one pinned thread"),
        pytest.param(["0 1 2 3 4 5 6 7"], [], id="a thread for each CPU"),
        pytest.param(["0-7", *"01234567"], [], id="a worker for each CPU"),
        pytest.param(["0-7", *"014567"], [], id="workers that started under host isolation"),
        pytest.param([*["0-7"] * 6, *"013"], [], id="nginx, which started with three CPUs"),
        pytest.param([*["0-7"] * 4, "3", *["0-7"] * 3, "7"], [], id="nginx, which started without the first CPU"),
        pytest.param([*["0-7"] * 7, *"56"], ["5", "6"], id="two bound processes among many"),
        pytest.param(["0-7", *"05"], ["0", "5"], id="two processes that are bound on purpose"),
    ],
)
def test_a_process_is_confined_if_its_threads_together_have_fewer_cpus_than_its_cgroup(host, processes, expected):
    host.run(FEED, *processes)
    assert confined(host) == [f"feed.service (process affinity {cpus})" for cpus in expected]


def test_a_worker_that_was_seen_before_the_others_keeps_no_exclusive_cpu(host):
    isolator, (*_, first, fifth) = host.isolator(), host.run(FEED, *["0-7"] * 8, "5")
    isolator.apply(goal("7"))
    host.set_affinity(first, [0])
    isolator.apply(goal("5,7"))
    assert str(CPUSet.of(host.get_affinity(fifth))) == "0-4,6"


def test_an_affinity_with_another_cause_is_not_counted_again(host):
    host.requested[1] = "init.scope", CPUSet.parse("0-1")
    host.run(CRON, "0-1")
    host.unit("feed.service", "CPUAffinity=2-3")
    host.run(FEED, "2-3")
    host.run("kubepods.slice/pod.scope", "5")
    (kernel_thread,) = host.run("machine.slice/vm.scope", "6")
    host.put(f"proc/{kernel_thread}/stat", f"{kernel_thread} (a) b) S 2 0 0 0 -1 {0x00200040} 0")
    assert confined(host) == ["feed.service (CPUAffinity=2-3)"]


def test_threads_of_processes_with_the_affinity_of_their_unit_are_not_listed(host, monkeypatch):
    host.unit("feed.service", "CPUAffinity=2-3")
    *_, chosen = host.run(FEED, "2-3 2-3", "2-3 2-3", "5")
    listed, read_threads = [], AffinityReader.read_threads
    monkeypatch.setattr(AffinityReader, "read_threads", lambda self, pid: listed.append(pid) or read_threads(self, pid))
    assert confined(host) == ["feed.service (CPUAffinity=2-3)", "feed.service (process affinity 5)"]
    assert listed == [chosen]


def test_a_cpuset_of_host_isolation_that_a_program_has_saved_is_not_its_own_affinity(host):
    isolator = host.isolator()
    isolator.apply(goal("2-7", SERVICES))
    host.run(FEED, "0-1")
    host.cgroup("system.slice", "")  # as after a daemon-reload
    assert isolator.apply(goal("2-7", SERVICES)).layout.confinements == ()


def test_a_process_that_moves_into_a_pod_while_it_is_read_is_ignored(host):
    host.run(FEED, "2")
    get_affinity = host.get_affinity

    def move(thread):
        if thread in host.requested and host.requested[thread][0] == FEED:
            host.run(FEED)
        return get_affinity(thread)

    host.get_affinity = move
    assert confined(host) == []


def test_only_a_system_service_keeps_an_exclusive_cpu(host):
    (feed,), (user,) = host.run(FEED, "2"), host.run(SESSION, "3")
    result = host.isolator().apply(goal("2-3", SERVICES))
    assert (host.get_affinity(feed), host.get_affinity(user)) == ({2}, {0, 1, 4, 5, 6, 7})
    assert (host.values()[CRON], list(result.parts[SERVICES].failed)) == ("0-1,4-7", [f"cgroup {FEED}"])


def test_a_service_keeps_its_cpu_through_a_restart_but_not_forever(host):
    isolator = host.isolator()
    for processes, seconds, expected in (
        (["2"], 0, True),
        (["2"], 1000, True),
        (None, 1, True),  # stopped
        (["0-7"], 1, True),  # its start script
        (["0-7"], REMEMBERED_SECONDS, False),
    ):
        host.run(FEED, *processes) if processes else shutil.rmtree(host.cgroups / FEED)
        host.now += seconds
        isolator.apply(goal("2", SERVICES))
        assert (2 in CPUSet.parse(host.values()["system.slice"])) == expected, (processes, seconds)


def test_an_allocation_sees_an_affinity_that_was_set_after_the_last_isolation_pass(host):
    isolator = host.isolator()
    watched = isolator.apply(goal("7", SERVICES)).layout.confinements
    units = ConfinedUnits(isolator, frozenset, lambda: watched)
    host.run(CRON, "2")
    assert units.read(BoundedCalls(), None) == ()
    assert [str(each) for each in units.read(BoundedCalls(), BEFORE_ALLOCATING_SECONDS)] == [
        "cron.service (process affinity 2)"
    ]


def test_the_affinity_of_a_real_process_is_read(tmp_path):
    if len(allowed := os.sched_getaffinity(1) & os.sched_getaffinity(0)) < 2:
        pytest.skip("needs two CPUs")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        os.sched_setaffinity(child.pid, {max(allowed)})
        (tmp_path / "a.service").mkdir()
        (tmp_path / "a.service/cgroup.procs").write_text(f"{os.getpid()}\n{child.pid}\n0\n{1 << 23}\n")
        (tmp_path / "cpuset.cpus.effective").write_text(str(CPUSet.of(allowed)))
        found = AffinityReader(cgroup_mount=tmp_path).read_cgroups(["a.service", "gone.service"])
    assert {name: each.own for name, each in found.items()} == {"a.service": {child.pid: CPUSet.of([max(allowed)])}}
