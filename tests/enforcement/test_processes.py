"""Tests of process identity and CPU affinity, with real processes."""

import os
import subprocess
import sys

import pytest

from pinfold.enforcement.processes import Process, TaskError, find_host_processes_on_cpus, read_cpu_affinity
from pinfold.model.cpuset import CPUSet

NAME = "import sys; print(flush=True); sys.stdin.read()"


@pytest.fixture
def child():
    process = subprocess.Popen([sys.executable, "-c", NAME], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout
    process.stdout.readline()
    yield process
    process.communicate()


def test_detects_host_process_allowed_on_exclusive_cpus(child):
    cpu = CPUSet.of([min(os.sched_getaffinity(0))])
    os.sched_setaffinity(child.pid, set(cpu))
    assert read_cpu_affinity(child.pid) == cpu
    assert child.pid in {each.pid for each in find_host_processes_on_cpus(cpu, {os.getpid()})}
    assert child.pid not in {each.pid for each in find_host_processes_on_cpus(cpu, {child.pid})}
    assert child.pid not in {each.pid for each in find_host_processes_on_cpus(CPUSet.of([4095]), set())}


def test_kernel_threads_are_not_reported_as_host_processes():
    assert 2 not in {each.pid for each in find_host_processes_on_cpus(CPUSet.of(os.sched_getaffinity(0)), set())}


def test_missing_process_error_includes_pid():
    with pytest.raises(TaskError, match="4194304"):
        read_cpu_affinity(4_194_304)


def test_pid_reuse_is_detected_by_start_time(child):
    asked = Process.from_pid(child.pid)
    asked.ensure_running()
    with pytest.raises(TaskError, match="is not the process that sent the request"):
        Process(child.pid, asked.started + 1).ensure_running()
