"""No thread of the host loses its affinity to host isolation, and no service fails to start. tests/node_vm has real kernels."""

import errno
import random
from dataclasses import replace

import pytest

from pinfold.isolation.rules.cpus import DesiredIsolation
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cpuset import CPUSet
from tests.isolation.scripted_host import Killed, ScriptedHost, goal, kill_at_write

SERVICES = IsolationTarget.SERVICES
FEED = "system.slice/feed.service"


@pytest.fixture
def host(tmp_path):
    host = ScriptedHost(tmp_path)
    host.cgroup("user.slice")
    host.use_old_kernel()
    return host


def affinity(host, thread):
    return str(CPUSet.of(host.get_affinity(thread)))


@pytest.mark.sampled(every=8)
@pytest.mark.parametrize("seed", range(8))
def test_threads_on_an_old_kernel_get_the_cpus_that_a_new_one_gives_them(tmp_path, seed):
    chance, hosts = random.Random(seed), [ScriptedHost(tmp_path / name) for name in ("old", "new")]
    hosts[0].use_old_kernel()
    groups = (FEED, "system.slice/system-a.slice/a@1.service", "user.slice/session-1.scope", "team.slice/job.service")
    choices = ("0-7", "0-7", "0", "2", "1-2", "3-6")
    threads = {name: " ".join(chance.choice(choices) for _ in range(chance.randint(1, 2))) for name in groups}
    for host in hosts:
        host.unit("lone.service", "CPUAffinity=5")  # a conflict, in which system.slice widens and its units narrow
        host.unit("team.slice", "AllowedCPUs=0-6")
        for name, cpus in (("user.slice", ""), ("team.slice", "0-6")):
            host.cgroup(name, cpus)
        for name in groups:
            host.run(name, threads[name])
    isolators = [host.isolator() for host in hosts]
    for desired in (*(goal(str(CPUSet(chance.getrandbits(7) << 1)), SERVICES) for _ in range(8)), DesiredIsolation()):
        is_reloaded = chance.random() < 0.3
        for host, isolator in zip(hosts, isolators, strict=True):
            if is_reloaded:
                host.cgroup("team.slice", "0-6")
            isolator.apply(desired)
        old, new = ({thread: affinity(host, thread) for thread in host.requested} for host in hosts)
        assert old == new, (threads, desired.exclusive)


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("etc/systemd/system/feed.service", "[Service]\nCPUAffinity=1-3"),
        ("etc/systemd/system/feed.service", "[Service]\nExecStart=taskset -c 1-3 feed"),
        ("etc/systemd/system.conf", "[Manager]\nCPUAffinity=1-3"),
    ],
)
def test_a_service_that_started_under_isolation_gets_its_configured_cpus_without_the_agent(host, name, lines):
    host.put(name, lines)
    host.isolator().apply(goal("2", SERVICES))
    (pid,) = host.run(FEED, "1,3")
    host.isolator().apply(DesiredIsolation())
    assert affinity(host, pid) == "1-3"


def test_a_new_thread_gets_the_cpus_that_its_creator_had_requested(host):
    isolator, (pid,) = host.isolator(), host.run(FEED, "1-3")
    isolator.apply(goal("2", SERVICES))
    host.requested[pid + 1] = host.requested[pid]
    host.put(f"sys/fs/cgroup/{FEED}/cgroup.threads", f"{pid}\n{pid + 1}")
    isolator.apply(DesiredIsolation())
    assert affinity(host, pid + 1) == "1-3"


def test_a_thread_keeps_its_affinity_if_its_cpuset_widens_and_narrows_in_one_pass(host):
    isolator, (pid,) = host.isolator(), host.run(FEED, "0")
    isolator.apply(goal("2", SERVICES))
    host.unit("lone.service", "CPUAffinity=2")
    isolator.apply(goal("2", SERVICES))
    assert (host.values()["system.slice"], host.values()[FEED], affinity(host, pid)) == ("0-7", "0-1,3-7", "0")


def test_a_thread_may_widen_its_own_affinity(host):
    isolator, (pid,) = host.isolator(), host.run(FEED, "0")
    isolator.apply(goal("2", SERVICES))
    host.set_affinity(pid, range(8))
    isolator.apply(goal("3", SERVICES))
    assert affinity(host, pid) == "0-2,4-7"


@pytest.mark.parametrize("boot_isolated", ["", "6-7"], ids=["default", "with the key"])
def test_services_stay_off_isolcpus(host, boot_isolated):
    host.put("proc/sys/kernel/osrelease", "6.12.0")  # which also resets an affinity that no thread has requested
    host.put("sys/devices/system/cpu/isolated", "6-7")
    (pid,) = host.run(FEED, "0-5")
    host.isolator().apply(replace(goal("2", SERVICES), boot_isolated=CPUSet.parse(boot_isolated)))
    assert affinity(host, pid) == "0-1,3-5"
    host.isolator().apply(DesiredIsolation())
    assert affinity(host, pid) == "0-5"


def test_a_plan_sets_no_affinity(host):
    isolator, (pid,) = host.isolator(), host.run(FEED, "0")
    isolator.apply(goal("2", SERVICES))
    host.cgroup("system.slice", "0-7")
    isolator.apply(DesiredIsolation(), dry_run=True)
    assert affinity(host, pid) == "0-7"


def test_an_affinity_that_cannot_be_restored_is_a_warning_until_a_retry_succeeds(host):
    isolator, (pid,) = host.isolator(), host.run(FEED, "0")
    host.fail["sched_setaffinity"] = errno.EPERM
    for _ in range(2):
        (warning,) = isolator.apply(goal("2", SERVICES)).parts[SERVICES].warnings
        assert str(warning) == f"thread {pid} in {FEED} has lost its affinity 0: Operation not permitted"
    del host.fail["sched_setaffinity"]
    assert (isolator.apply(goal("2", SERVICES)).parts[SERVICES].warnings, affinity(host, pid)) == ([], "0")


@pytest.mark.parametrize(
    ("lines", "kept"),
    [
        (["ExecStart=/usr/bin/taskset -c 2 feed"], "2"),
        (["ExecStartPre=-@/usr/bin/taskset name 0xc feed"], "2-3"),
        (["ExecStart=taskset -c 1-2 feed"], ""),
        (["ExecStart=numactl --physcpubind=1-2 feed"], "2"),  # numactl needs each CPU
        (["ExecStart=numactl -N 1 feed"], "4-7"),
        (["ExecStart=numactl -m 1 feed"], ""),
        (["Environment='CPU=3' A=b", "ExecStart=/opt/start"], "3"),
        (["EnvironmentFile=-/etc/default/feed", "ExecStart=/bin/sh -c 'exec /opt/start'"], "4"),
        (["ExecStart=taskset -c 2 feed", "ExecStart=", "ExecStart=feed"], ""),
        (["Environment=CPU=3", "ExecStart=/usr/bin/backup /opt/start"], ""),
        (["ExecStop=taskset -c 2 feed", "ExecStart=echo 'taskset"], ""),
    ],
)
def test_a_stopped_service_keeps_the_cpus_without_which_its_command_would_fail(host, lines, kept):
    host.put("opt/start", '#!/bin/sh\nexec taskset -c "$CPU" feed')
    host.put("etc/default/feed", "CPU=4")
    host.unit("feed.service", *lines)
    host.isolator().apply(goal("2-7", SERVICES))
    assert CPUSet.parse(host.values()["system.slice"]) == CPUSet.parse("0-1") | CPUSet.parse(kept)
    assert host.isolator(searches_commands=False).read_confinements(goal("").workloads)[0] == ()


@pytest.fixture
def new_host(tmp_path):
    """A host whose kernel remembers the requests of threads."""
    host = ScriptedHost(tmp_path / "new")
    host.cgroup("user.slice")
    return host


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("seed", range(12))
def test_a_thread_that_requests_the_cpus_that_it_finds_always_has_all_remaining_ones(new_host, seed):
    chance, isolator, finders = random.Random(seed), new_host.isolator(), []
    for number in range(8):
        exclusive = CPUSet(chance.getrandbits(7) << 1 if chance.random() < 0.8 else 0)
        if chance.random() < 0.5:
            isolator = new_host.isolator()
        isolator.apply(goal(str(exclusive), SERVICES) if exclusive else DesiredIsolation())
        remaining = str(CPUSet.parse("0-7") - exclusive)
        assert [affinity(new_host, pid) for pid in finders] == [remaining] * number
        finders += new_host.run(f"system.slice/finder{number}.service", remaining)


def test_a_thread_is_released_after_an_agent_was_killed_between_the_write_and_the_release(new_host, monkeypatch):
    new_host.isolator().apply(goal("2-4", SERVICES))
    (pid,) = new_host.run(FEED, "0-1,5-7")
    monkeypatch.setattr(new_host, "set_affinity", kill_at_write(0))
    with pytest.raises(Killed):
        new_host.isolator().apply(DesiredIsolation())
    monkeypatch.undo()
    assert (new_host.values()[FEED], affinity(new_host, pid)) == ("0-7", "0-1,5-7")
    new_host.isolator().apply(DesiredIsolation())
    assert affinity(new_host, pid) == "0-7"


@pytest.mark.parametrize(
    ("bound", "restarts"),
    [
        pytest.param("0-3", True, id="to all that remains, and more"),
        pytest.param("0-1", False, id="to all that remains"),
        pytest.param("0", True, id="to a part of what remains"),
        pytest.param("5", True, id="to an exclusive CPU"),
    ],
)
def test_a_bound_thread_is_not_released(new_host, bound, restarts):
    isolator, (pid,) = new_host.isolator(), new_host.run(FEED, f"0-7 {bound}")
    isolator.apply(goal("2-7", SERVICES))
    (new_host.isolator() if restarts else isolator).apply(DesiredIsolation())
    assert (affinity(new_host, pid), affinity(new_host, pid + 1)) == ("0-7", bound)


def test_a_thread_that_binds_itself_to_a_numa_node_under_isolation_gets_that_node(new_host):
    isolator = new_host.isolator()
    isolator.apply(goal("2-7", SERVICES))
    (pid,) = new_host.run(FEED, "0-3")
    isolator.apply(DesiredIsolation())
    assert affinity(new_host, pid) == "0-3"


def test_a_thread_is_released_although_its_cpuset_has_shrunk_since_its_request(new_host):
    new_host.isolator().apply(goal("2", SERVICES))
    (pid,) = new_host.run(FEED, "0-1,3-7")
    for desired in (goal("2-4", SERVICES), goal("2-6", SERVICES), DesiredIsolation()):
        new_host.isolator().apply(desired)
    assert affinity(new_host, pid) == "0-7"


@pytest.mark.parametrize("line", ["CPUAffinity=0-5", "ExecStart=taskset -c 0-5 feed"])
def test_a_released_thread_stays_within_the_setting_of_its_unit(new_host, line):
    new_host.unit("feed.service", line)
    new_host.isolator().apply(goal("2-7", SERVICES))
    (pid,) = new_host.run(FEED, "0-1")
    new_host.isolator().apply(DesiredIsolation())
    assert affinity(new_host, pid) == "0-5"
