"""`pinfold explain POD` reports the causes of interference, based on a synthetic /proc and /sys."""

import os
import shutil
import time
from pathlib import Path

import pytest

from pinfold.commands.explain.interference import diagnose_interference
from pinfold.enforcement.rules.interference import InterferenceReading
from pinfold.explain.cpu_activity import is_virtual_machine, read_cpu_times
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.policies.pods.foreign_annotations import describe_ignored_annotations
from pinfold.status.display.interference import render_finding
from pinfold.status.formats.interference import encode_measurement

OWN, OTHER, HOST = 5_000_001, 5_000_002, 5_000_003  # above any real PID, since the command ignores its own
KTHREAD, NO_SETAFFINITY = 0x00200000, 0x04000000


class Host:
    """A synthetic /proc and /sys for a machine on which CPU 2 is allocated exclusively."""

    def __init__(self, root: Path) -> None:
        self.root, self.isolated, self.group = root, [], "db"
        self.write_file("cgroup/cgroup.controllers", "cpuset cpu memory")
        self.write_file("cgroup/db/cgroup.procs", "")
        self.write_file("cgroup/db/inner/cgroup.procs", str(OWN))
        self.write_file("cgroup/db/memory.numa_stat", "anon N0=8388608 N1=0\nfile N0=0 N1=99999999")
        self.write_file("cgroup/web/cgroup.procs", str(OTHER))
        self.write_file("sys/devices/system/cpu/possible", "0-3")
        self.thread(2, "kthreadd", 0, flags=KTHREAD)
        self.set_idle_ticks(dict.fromkeys(range(4), 0))
        self.irq(1, "i8042", 0, chip="IO-APIC")

    def write_file(self, name, text):
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(f"{text}\n")

    def thread(self, pid, name, cpu, ticks=0, *, tid=None, flags=0, state="R", cgroup="0::/"):
        fields = [state, *["0"] * 49]
        fields[6], fields[11], fields[36] = str(flags), str(ticks), str(cpu)
        self.write_file(f"proc/{pid}/task/{tid or pid}/stat", f"{tid or pid} ({name}) {' '.join(fields)}")
        self.write_file(f"proc/{pid}/cgroup", cgroup)

    def set_idle_ticks(self, ticks, steal=0):
        self.write_file(
            "proc/stat", "\n".join(f"cpu{cpu} 0 0 0 {each} 0 0 0 {steal} 0 0" for cpu, each in ticks.items())
        )

    def irq(self, number, devices, count, *, chip="PCI-MSIX", mode=0o644):
        for name, text in (("per_cpu_count", f"7,0,{count},0"), ("actions", devices), ("chip_name", chip)):
            self.write_file(f"sys/kernel/irq/{number}/{name}", text)
        if not (affinity := self.root / f"proc/irq/{number}/smp_affinity_list").exists():
            self.write_file(affinity, "0-3")
            affinity.chmod(mode)

    def diagnose(self, change=lambda: None):
        def wait(seconds):
            time.sleep(0.01)
            self.set_idle_ticks(dict.fromkeys(range(4), 10_000))
            change()

        owner = {"cgroup": self.group, "siblings": "3", "nodes": "0"}
        site = {
            "root": str(self.root),
            "cgroupRoot": str(self.root / "cgroup"),
            "isolated": self.isolated,
            "owners": [
                {**owner, "reading": encode_measurement("main", InterferenceReading(CPUSet.parse("2"), reason="why"))}
            ],
            "containers": {"db": "default/db/main", "web": "default/web/app", "gone": "default/old/app"},
        }
        (finding,) = diagnose_interference(site, wait)
        return finding

    def causes(self, change=lambda: None):
        return {(each["kind"], each["name"]): each for each in self.diagnose(change)["causes"]}


@pytest.fixture
def host(tmp_path):
    return Host(tmp_path)


def test_idle_machine_has_no_interference_causes(host):
    allowed = os.sched_getaffinity(0)
    host.thread(HOST, "sleeper", 2, 500, state="S")
    assert list(render_finding(host.diagnose(lambda: host.thread(OTHER, "elsewhere", 0, 100)))) == [
        "  interference for container main on CPU 2: unknown: why",
        "    no cause found in a one-second sample",
    ]
    assert os.sched_getaffinity(0) == allowed


@pytest.mark.parametrize(
    ("pid", "name", "thread", "cause", "remedy"),
    [
        (HOST, "tar", {"cgroup": "0::/system.slice/backup.service/a"}, ("unit", "backup.service"), "hostIsolation"),
        (
            HOST,
            "tar",
            {"cgroup": "0::/../../../system.slice/backup.service"},
            ("unit", "backup.service"),
            "hostIsolation",
        ),
        (
            HOST,
            "vi",
            {"cgroup": "1:name=systemd:/user.slice/session-1.scope\n0::/"},
            ("unit", "session-1.scope"),
            "host",
        ),
        (HOST, "a) b (c", {}, ("process", "a) b (c"), "taskset"),
        (OTHER, "nginx", {"cgroup": "0::/crio-1.scope"}, ("container", "default/web/app"), "KERNEL"),
        (HOST, "kworker/u16:1", {"flags": KTHREAD}, ("kernel thread", "kworker/u16:1"), "workqueues"),
        (HOST, "pause", {"cgroup": "0::/kubepods.slice/crio-2.scope"}, ("container", "crio-2.scope"), "KERNEL"),
        (HOST, "kswapd0", {"flags": KTHREAD}, ("kernel thread", "kswapd0"), "does not move"),
        (HOST, "ksmd", {"flags": KTHREAD}, ("kernel thread", "ksmd"), f"taskset -pc CPUS {HOST}"),
        (HOST, "rcuc/2", {"flags": KTHREAD | NO_SETAFFINITY}, ("kernel thread", "rcuc/2"), "rcu_nocbs"),
    ],
)
def test_reports_other_tasks_that_ran_on_the_exclusive_cpu(host, pid, name, thread, cause, remedy):
    host.thread(pid, name, 2, 10, **thread)
    found = host.causes(lambda: host.thread(pid, name, 2, 60, **thread))
    assert list(found) == [cause]
    assert remedy in found[cause]["remedy"]


def test_does_not_suggest_host_isolation_when_it_is_already_enabled(host):
    host.isolated = ["services"]
    (cause,) = host.causes(lambda: host.thread(HOST, "tar", 2, 60, cgroup="0::/backup.service")).values()
    assert cause["remedy"].startswith("host isolation is enabled")


def test_control_characters_in_thread_names_are_escaped(host):
    lines = render_finding(host.diagnose(lambda: host.thread(HOST, "\x1b[2J\nx", 2, 60)))
    assert "cause: process \\u001b[2J\\nx " in "".join(lines)


def test_container_threads_in_a_child_cgroup_are_not_reported_as_interference(host):
    def run(ticks):
        for tid in (OWN, OWN + 10):
            host.thread(OWN, "db", 2, ticks, tid=tid)

    run(0)
    assert list(host.causes(lambda: run(50))) == [("own threads", "")]


@pytest.mark.parametrize(
    ("irq", "other_mode", "movable"),
    [
        ({"mode": 0o444}, 0o644, "the IRQ is not movable"),
        ({}, 0o444, "the IRQ is movable"),
        ({"chip": "IO-APIC"}, 0o644, "the IRQ is movable"),
        ({}, 0o644, "the kernel does not report whether the IRQ is movable"),
    ],
)
def test_reports_an_interrupt_and_whether_it_is_movable(host, irq, other_mode, movable):
    host.irq(40, "eth0-rx-2", 5, **irq)
    host.irq(41, "nvme0q1", 5, mode=other_mode)
    (cause,) = host.causes(lambda: host.irq(40, "eth0-rx-2", 5000, **irq)).values()
    assert cause["name"] == "IRQ 40 (eth0-rx-2)"
    assert cause["message"].endswith(f"on CPU 2; {movable}")


def test_reports_the_workload_on_a_busy_smt_sibling(host):
    def change():
        host.set_idle_ticks({2: 10_000, 3: 0})
        host.thread(OTHER, "nginx", 3, 100)

    message = host.causes(change)["sibling", "3"]["message"]
    assert (
        message == "CPU 3, an SMT sibling of an exclusive CPU, was 100% busy, mostly running container default/web/app"
    )


def test_reports_steal_time(host):
    assert list(host.causes(lambda: host.set_idle_ticks({2: 10_000}, steal=50))) == [("steal", "")]


def test_reports_remote_memory(host):
    host.write_file("cgroup/db/memory.numa_stat", f"anon N0={10 << 20} N1={30 << 20}")
    message = host.causes()["remote memory", "1"]["message"]
    assert message == "75% of the workload's anonymous memory (30 MiB) is on NUMA node 1, but its CPUs are on node 0"


def test_the_remedy_for_the_remote_memory_of_a_pin_is_to_pin_it(host):
    host.group = "pinfold.slice/pinfold-pin.db.slice"
    host.write_file(f"cgroup/{host.group}/cgroup.procs", str(OWN))
    host.write_file(f"cgroup/{host.group}/memory.numa_stat", f"anon N0={10 << 20} N1={30 << 20}")
    remedy = host.causes()["remote memory", "1"]["remedy"]
    assert ("`pinfold pin`" in remedy, "recreate" in remedy) == (True, False)


def test_reports_checks_skipped_because_of_unreadable_files(host):
    for name in ("proc/2", "sys/kernel"):
        shutil.rmtree(host.root / name)
    (host.root / "cgroup/db/memory.numa_stat").unlink()
    gaps = host.diagnose((host.root / "proc/stat").unlink)["notChecked"]
    wanted = [
        "interference from other processes",
        "interference from SMT siblings and steal time",
        "interference from interrupts",
        "use of remote memory",
    ]
    assert [each.partition(",")[0] for each in gaps] == wanted


def test_unreadable_cgroups_are_reported_as_not_checked(host):
    shutil.rmtree(host.root / "cgroup/db")
    finding = host.diagnose()
    assert finding["causes"] is None
    assert "the cgroups cannot be read" in finding["notChecked"][0]


@pytest.mark.parametrize(
    ("flags", "ticks", "steal"), [("sse", 0, 0.0), ("hypervisor", 0, None), ("hypervisor", 100, 1.0)]
)
def test_steal_time_is_unknown_if_the_hypervisor_never_reported_any(host, flags, ticks, steal):
    host.write_file("proc/cpuinfo", f"processor\t: 0\nflags\t\t: fpu {flags} lm")
    host.set_idle_ticks({0: 5}, steal=ticks)
    assert read_cpu_times(host.root, virtual=is_virtual_machine(host.root))[0].steal == steal


def test_unsupported_crio_and_nri_annotations_are_reported_as_ignored():
    keys = (
        "cpu-freq-governor.crio.io",
        "cpu-freq-governor.crio.io/main",
        "irq-affinity.resource-policy.nri.io",
    )
    pod = Pod(
        "uid",
        "db",
        annotations=dict.fromkeys((*keys, "cpu-quota.crio.io", "cpu-shared.crio.io/main", "team"), "enable"),
    )
    assert [note.split()[7].rstrip(",") for note in describe_ignored_annotations(pod)] == list(keys)
