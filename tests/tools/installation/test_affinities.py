"""Installing and removing pinfold keeps the CPU affinities that threads had chosen. `tests/node_vm` has the real kernel."""

import os
import subprocess

import pytest

from pinfold.model.cpuset import CPUSet
from pinfold.policies.host_units.conflicts import AFFINITY, Confinement
from pinfold.tools.installation.affinities import (
    ThreadCPUs,
    decide_affinity,
    parse_command_affinity,
    preserving_affinities,
)
from tests.tools.installation.hosts import FakeHost

ALL = os.sched_getaffinity(0)
ONE = {min(ALL)}
SERVICE = "system.slice/db.service"


def thread(text: str) -> ThreadCPUs:
    """Parse "AFFINITY of CPUSET", with " own" appended if the cpuset is not inherited."""
    affinity, _, cpuset, *own = text.split()
    return ThreadCPUs(CPUSet.parse(affinity), CPUSet.parse(cpuset), CPUSet.parse(cpuset) if own else None)


@pytest.mark.parametrize(
    ("before", "after", "configured", "lifts", "expected"),
    [
        pytest.param("6-7 of 0-1,6-7", "3-7 of 0-7", "3-7", True, "3-7", id="the kernel restores CPUAffinity="),
        pytest.param("6-7 of 0-1,6-7", "4-7 of 0-7", "", True, "4-7", id="the kernel restores numactl's CPUs"),
        pytest.param("6-7 of 0-1,6-7", "0-7 of 0-7", "3-7", True, "3-7", id="CPUAffinity= that was narrowed"),
        pytest.param("0-1 of 0-1", "0-7 of 0-7", "3-7", True, "3-7", id="CPUAffinity= that had no CPU left"),
        pytest.param("6 of 0-1,6-7", "0-7 of 0-7", "3-7", True, "6", id="a thread's own choice within CPUAffinity="),
        pytest.param("0-1 of 0-1 own", "0-7 of 0-7", "", True, "0-6", id="a cpuset that is lifted"),
        pytest.param("4-6 of 4-6 own", "4-6 of 0-7", "", True, "0-6", id="a thread that had requested its cpuset"),
        pytest.param("0-1 of 0-1", "0-1 of 0-7", "0-3", True, "0-3", id="the same within CPUAffinity="),
        pytest.param("0-1 of 0-1", "0-3 of 0-7", "", True, "0-3", id="a thread that was bound to a NUMA node"),
        pytest.param("0-1 of 0-1", "5 of 0-7", "", True, "5", id="a thread that was bound to an exclusive CPU"),
        pytest.param("2 of 2 own", "0-7 of 0-7", "", False, "2", id="an affinity that had become a cpuset"),
        pytest.param("2 of 2 own", "2-3 of 2-3 own", "", False, "2-3", id="another program's resize"),
        pytest.param("0-7 of 0-7", "0-7 of 0-7", "3-7", True, "0-7", id="a thread that has chosen all CPUs"),
        pytest.param("2 of 0-7", "5 of 0-7", "", True, "5", id="a thread that has moved itself"),
    ],
)
def test_decide_affinity(before, after, configured, lifts, expected):
    cpus = decide_affinity(
        thread(before), thread(after), CPUSet.parse(configured), CPUSet.parse("0-6"), lifts_cpusets=lifts
    )
    assert str(cpus) == expected


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("/usr/bin/taskset -c 2,4-5 feed", "2,4-5"),
        ("/bin/sh -c exec taskset -a --cpu-list 3 feed", "3"),
        ("taskset 0xF0 feed -c 1 x", "4-7"),
        ("numactl --membind=0 --cpunodebind=1 feed", "4-7"),
        ("numactl -m 0 -N 0,1 feed", "0-7"),
        ("numactl --physcpubind=2-3 feed", "2-3"),
        ("numactl --interleave=all feed", ""),
        ("taskset -c $CPUS feed", ""),
        ("taskset -c 5-1 feed", ""),
        ("feed -c 2 -N 1 x", ""),
    ],
)
def test_parse_command_affinity(command, expected):
    assert str(parse_command_affinity(command, lambda node: CPUSet(0xF << 4 * node))) == expected


@pytest.mark.skipif(len(ALL) < 2, reason="needs two CPUs")
@pytest.mark.parametrize(
    ("group", "cpuset", "unit", "isolated", "expected"),
    [
        pytest.param(SERVICE, ALL, None, set(), ONE, id="taskset"),
        pytest.param(SERVICE, ONE, None, set(), ALL, id="a cpuset that is lifted"),
        pytest.param(SERVICE, ONE, SERVICE, set(), ONE, id="CPUAffinity= that equals the cpuset"),
        pytest.param(SERVICE, ONE, "", set(), ONE, id="CPUAffinity= of the manager"),
        pytest.param(SERVICE, ONE, "system.slice/other.service", set(), ALL, id="CPUAffinity= of another unit"),
        pytest.param(SERVICE, ONE, None, ALL - ONE, ONE, id="a service and isolcpus="),
        pytest.param("system.slice/docker-1.scope", ONE, "", ALL - ONE, ALL, id="a container"),
    ],
)
def test_widened_affinity_is_restored_unless_it_came_from_a_cpuset(tmp_path, group, cpuset, unit, isolated, expected):
    host = FakeHost(tmp_path)
    host.write("/sys/devices/system/cpu/isolated", f"{CPUSet.of(isolated)}\n")
    host.write("/sys/fs/cgroup/cpuset.cpus.effective", f"{CPUSet.of(ALL)}\n")
    effective = host.write("/sys/fs/cgroup/system.slice/cpuset.cpus.effective", f"{CPUSet.of(cpuset)}\n")
    settings = [] if unit is None else [Confinement(unit, AFFINITY, CPUSet.of(ONE))]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        host.write(f"/sys/fs/cgroup/{group}/cgroup.threads", f"0\n{process.pid}\n{1 << 23}\n")
        os.sched_setaffinity(process.pid, ONE)
        with preserving_affinities(host, settings, lifts_cpusets=True):
            effective.unlink()
            os.sched_setaffinity(process.pid, ALL)  # as Linux 6.1 does
        assert os.sched_getaffinity(process.pid) == expected
