"""Writes the files of the host: its topology, IRQs, processes, units and cgroups."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from threading import Event, Thread

from benchmarks.large_node import kernel
from benchmarks.large_node.journal import Kind, record
from benchmarks.large_node.options import Size
from tests.harness.files import write_files
from tests.topology.sysfs.sysfs_tree import TreeMachine, regular, write_tree

_ROOT = Path(kernel.MACHINE)
_FIRST_IRQ, _FIRST_SERVICE_PID, _FIRST_SHIM_PID = 30, 1000, 5000
_TICKS_PER_SECOND, _UPDATE_SECONDS = 100, 0.2


def list_services(size: Size) -> list[str]:
    return [f"unit-{number}.service" for number in range(size.units)]


def write_host(size: Size) -> None:
    machine = regular(2, size.numa_nodes // 2, caches=3, cores=8, threads=2, near_siblings=False, memory_kib=192 << 20)
    write_tree(_ROOT, machine)
    for name in ("run", "var"):
        (_ROOT / name).symlink_to(f"/{name}")
    _write_irqs(size, machine)
    _write_processes(size)
    _write_units(size)


@contextmanager
def counting_idle_time(size: Size) -> Iterator[None]:
    """Keep /proc/stat current. CPUs whose idle time does not grow are busy, which the agent reports as interference."""
    stopped = Event()

    def count() -> None:
        while not stopped.wait(_UPDATE_SECONDS):
            _write_cpu_times(size)

    thread = Thread(target=count)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


def _write_cpu_times(size: Size) -> None:
    idle_ticks = round(time.monotonic() * _TICKS_PER_SECOND)
    times = "".join(f"cpu{cpu} 9000000 10 800000 {idle_ticks} 600 0 500 0 0 0\n" for cpu in range(size.cpus))
    write_files(_ROOT, {"proc/stat.new": f"{times}intr{' 12345' * size.irqs}\n"})
    (_ROOT / "proc/stat.new").replace(_ROOT / "proc/stat")


def _write_irqs(size: Size, machine: TreeMachine) -> None:
    """Half of the IRQs have one CPU, as a NIC's queues do. The others have the NUMA node of their device."""
    mask = ",".join(["ffffffff"] * (size.cpus // 32))
    write_files(_ROOT, {"proc/irq/default_smp_affinity": mask, "sys/devices/virtual/workqueue/cpumask": mask})
    for number in range(size.irqs):
        queue, has_one_cpu = divmod(number, 2)
        node = machine.nodes[queue % size.numa_nodes]
        affinity = str(queue % size.cpus if has_one_cpu else node.cpus)
        directory = Path(kernel.IRQS, str(_FIRST_IRQ + number))
        write_files(directory, {"smp_affinity_list": affinity, "node": str(node.id)})
        (directory / "effective_affinity_list").hardlink_to(directory / "smp_affinity_list")
        (directory / f"eth{node.id}-{number}").mkdir()
        record(Kind.IRQ_AFFINITY, directory.name, affinity)


def _write_processes(size: Size) -> None:
    _write_cpu_times(size)
    for pid, name in enumerate(("systemd", "kthreadd", "kubelet"), 1):
        write_files(_ROOT / f"proc/{pid}", {"comm": f"{name}\n", "cmdline": f"{name}\0", "status": f"NSpid:\t{pid}\n"})


def _write_units(size: Size) -> None:
    """Every third service is running, and containerd has a shim for each pod."""
    services = list_services(size)
    write_files(_ROOT / "usr/lib/systemd/system", dict.fromkeys(services, "[Service]\nExecStart=/bin/true\n"))
    kernel.create_root(size.cpus, size.numa_nodes)
    for name in ("system", "user", "kubepods", "kubepods-burstable", "kubepods-besteffort"):
        kernel.create_cgroup(kernel.slice_path(f"{name}.slice"))
    kernel.create_cgroup(f"{kernel.CGROUPS}/init.scope", {"cgroup.procs": "1"})
    system = kernel.slice_path("system.slice")
    for pid, service in enumerate(services[::3], _FIRST_SERVICE_PID):
        kernel.create_cgroup(f"{system}/{service}", {"cgroup.procs": str(pid)})
    pods = size.burstable_pods + size.fractional_pods + size.pinned_pods
    shims = "\n".join(str(_FIRST_SHIM_PID + number) for number in range(pods))
    kernel.create_cgroup(f"{system}/containerd.service", {"cgroup.procs": shims})
