"""Tests of isolating and restoring a simulated host."""

import errno
import itertools
import json
import random
import shutil
from dataclasses import replace

import pytest

from pinfold.isolation.host_record import DamagedHostRecordError
from pinfold.isolation.rules.cpus import DesiredIsolation
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.isolation.settings import HOST_MOUNTS
from pinfold.model.cpuset import CPUSet
from tests.harness.faults import nothing
from tests.isolation.scripted_host import Killed, ScriptedHost, failures, goal, kill_at_write


@pytest.fixture
def host(tmp_path_factory):
    return ScriptedHost(tmp_path_factory.mktemp("h"))  # short, for the path of a socket


def changed(before, after):
    return {name: cpus for name, cpus in after.items() if before.get(name) != cpus}


def test_isolation_removes_only_exclusive_cpus_from_host_affinities(host):
    before, result = host.values(), host.isolator().apply(goal("2-3"))
    rest = dict.fromkeys(("system.slice", "24", "default", "workqueues"), "0-1,4-7")
    assert changed(before, host.values()) == {**rest, "user.slice": "1,4", "25": "0-1"}
    assert failures(result) == {}
    assert list(map(str, result.parts[IsolationTarget.INTERRUPTS].exempt)) == ["IRQ 30 (nvme0q1)"]


def test_cpus_that_are_no_longer_exclusive_return_to_the_host(host):
    isolator = host.isolator()
    isolator.apply(goal("2-3"))
    isolator.apply(goal("4"))
    assert [host.values()[name] for name in ("system.slice", "user.slice", "25")] == ["0-3,5-7", "1-3", "2"]


def test_writes_nothing_when_host_is_already_isolated(host):
    isolator, operations = host.isolator(), []
    isolator.apply(goal("2-3"))
    host.strike = lambda name, number: operations.append(name)
    isolator.apply(goal("2-3"))
    assert operations == []


def test_disabling_an_isolation_target_restores_original_affinities(host):
    before, isolator = host.values(), host.isolator()
    isolator.apply(goal("2-3"))
    isolator.apply(goal("2-3", IsolationTarget.WORKQUEUES))
    assert changed(before, host.values()) == {"workqueues": "0-1,4-7"}


def test_originally_empty_cpuset_of_busy_cgroup_is_restored_as_all_cpus(host):
    host.cgroup("machine.slice")
    host.isolator().apply(goal("2"))
    host.isolator().apply(DesiredIsolation())
    assert [host.read(f"{host.cgroups}/{name}.slice/cpuset.cpus") for name in ("machine", "system")] == ["", "0-7"]


@pytest.mark.long(light=True)
@pytest.mark.parametrize("restarted", [pytest.param(False, id="release"), pytest.param(True, id="restart first")])
def test_original_host_settings_survive_a_crash_at_any_write(host, restarted):
    host.put("sys/fs/cgroup/system.slice/cpuset.cpus", "0-7")  # as every round leaves it
    before = host.values()
    for point in itertools.count():
        host.strike, isolator = kill_at_write(point), host.isolator()
        try:
            for each in (goal("2-3"), goal("3-5"), DesiredIsolation()):
                isolator.apply(each)
        except Killed:
            host.strike = nothing
        else:
            break
        if restarted:
            host.isolator().apply(goal("1"))
            assert [host.values()[name] for name in ("system.slice", "user.slice", "25")] == ["0,2-7", "2-4", "2"]
        assert failures(host.isolator().apply(DesiredIsolation())) == {}
        assert (host.values(), host.record.exists()) == (before, False), point
    assert point > 60


def test_restore_preserves_external_changes_made_during_isolation(host):
    isolator = host.isolator()
    isolator.apply(goal("2"))
    isolator.apply(goal("3"))
    host.cgroup("system.slice", "0-5")
    host.irq(24, "eth0", "0-1,3-7")  # what pinfold wrote first
    isolator.apply(goal("3"))
    assert host.values()["system.slice"] == "0-2,4-5"
    host.cgroup("user.slice", "6")
    host.isolator().apply(DesiredIsolation())
    assert [host.values()[name] for name in ("system.slice", "user.slice", "24")] == ["0-5", "6", "0-1,3-7"]


def test_host_cgroup_with_only_exclusive_cpus_is_left_unchanged(host):
    result = host.isolator().apply(goal("1-4"))
    assert host.values()["user.slice"] == "1-4"
    assert failures(result) == {"cgroup user.slice": "the CPU affinity is restricted to exclusive CPUs (1-4)"}


def test_host_tasks_are_not_moved_onto_isolcpus(host):
    host.isolator().apply(replace(goal("1-3"), boot_isolated=CPUSet.parse("0,6-7")))
    assert [host.values()[name] for name in ("system.slice", "25", "26")] == ["4-5", "4-5", "0"]


CONTAINER = "ab" * 32


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize(
    ("pods", "kubelet_root", "restricted"),
    [
        ("kubepods/burstable", "/", {"system.slice", "kubelet.slice"}),
        ("pinfold/uid", "/", {"system.slice", "kubelet.slice"}),
        ("k8s.io/container", "/", {"system.slice", "kubelet.slice"}),
        ("kubelet.slice/kubelet-kubepods.slice", "/", {"system.slice", "kubelet.slice/kubelet.service"}),
        ("kubelet.slice/kubelet.service", "/kubelet", {"system.slice", "kubelet.slice/kubelet.service"}),
        ("system.slice/k3s.service/kubepods", "/", {"system.slice/cron.service", "kubelet.slice"}),
        (f"system.slice/cri-containerd-{CONTAINER}.scope", "/", {"system.slice/cron.service", "kubelet.slice"}),
        (
            f"system.slice/containerd.service/kubepods-pod1.slice:cri-containerd:{CONTAINER}",
            "/",
            {"system.slice/cron.service", "kubelet.slice"},
        ),
    ],
)
def test_cgroup_that_contains_pods_is_never_restricted(host, pods, kubelet_root, restricted):
    for name in ("system.slice/cron.service", "kubelet.slice/kubelet.service", pods):
        host.cgroup(name)
    result = host.isolator().apply(goal("7", IsolationTarget.SERVICES, kubelet_root=kubelet_root))
    assert {each.setting.key[1] for each in result.written} == restricted
    assert host.values()[pods] == "0-7" or pods in restricted


def test_restricted_cgroup_is_restored_once_pods_are_added(host):
    isolator = host.isolator()
    isolator.apply(goal("2"))
    host.cgroup("system.slice/k3s.service/kubepods")
    result = isolator.apply(goal("2"))
    assert host.values()["system.slice"] == "0-7"
    assert "cgroup system.slice/k3s.service" in map(str, result.parts[IsolationTarget.SERVICES].exempt)


def test_cpuset_partitions_and_passthrough_irqs_are_not_modified(host):
    host.cgroup("realtime", "2,6")
    host.put("sys/fs/cgroup/realtime/cpuset.cpus.partition", "root")
    host.irq(40, "vfio-msix[0](0000:3b:00.1)", "2")
    host.isolator().apply(goal("2"))
    assert (host.values()["realtime"], host.values()["40"]) == ("2,6", "2")


def test_restore_resets_new_irqs_to_original_default_affinity(host):
    host.irq(27, "old", "0-1,4-7")
    host.isolator().apply(goal("2-3"))
    host.irq(41, "new", "0-1,4-7")
    host.irq(42, "local", "0-1", node=0)
    host.irq(25, "reused", "0-1")  # the value that pinfold gave to the previous owner of this number
    host.isolator().apply(DesiredIsolation())
    assert [host.values()[name] for name in ("27", "41", "42", "25")] == ["0-1,4-7", "0-7", "0-3", "0-1"]


def test_affinity_of_reopened_device_irq_is_restored(host):
    isolator = host.isolator()
    isolator.apply(goal("2"))
    host.irq(25, "", host.values()["25"])
    isolator.apply(goal("2"))
    host.irq(25, "eth1", host.values()["25"])
    isolator.apply(DesiredIsolation())
    assert host.values()["25"] == "2"


def test_removed_cgroups_and_irqs_are_dropped_from_isolation_record(host):
    host.isolator().apply(goal("2"))
    shutil.rmtree(host.cgroups / "user.slice")
    shutil.rmtree(host.root / "proc/irq/25")
    assert failures(host.isolator().apply(DesiredIsolation())) == {}
    assert not host.record.exists()


def test_isolation_fails_without_cpuset_controller_but_restore_succeeds(host):
    host.isolator().apply(goal("2"))
    for name in ("system.slice", "user.slice"):
        (host.cgroups / name / "cpuset.cpus").unlink()
    assert failures(host.isolator().apply(DesiredIsolation())) == {}
    assert not host.record.exists()
    assert "not enabled" in failures(host.isolator().apply(goal("2")))["cgroup system.slice"]


def test_failed_write_is_reported_and_does_not_block_others(host):
    isolator = host.isolator()
    host.fail["irq/24/smp_affinity_list"] = errno.ENOSPC
    assert failures(isolator.apply(goal("2"))).keys() == {"IRQ 24 (eth0)"}
    assert host.values()["workqueues"] == "0-1,3-7"
    del host.fail["irq/24/smp_affinity_list"]
    assert failures(isolator.apply(goal("2"))) == {}
    assert host.values()["24"] == "0-1,3-7"


@pytest.mark.parametrize("fault", ["read-only", "hidden", "unreadable"])
def test_setting_stays_in_isolation_record_when_restore_fails(host, fault):
    before, irqs = host.values(), host.root / "proc/irq"
    host.isolator().apply(goal("2"))
    if fault == "read-only":
        host.fail["24/smp_affinity_list"] = errno.EROFS
    elif fault == "hidden":
        irqs.rename(host.root / "hidden")
    else:
        host.irq(24, "eth0", "junk")
    assert failures(host.isolator().apply(DesiredIsolation()))
    host.fail.pop("24/smp_affinity_list", None)
    if fault == "hidden":
        (host.root / "hidden").rename(irqs)
    host.irq(24, "eth0", "0-1,3-7")
    host.isolator().apply(DesiredIsolation())
    assert host.values() == before


def test_host_is_not_restricted_if_original_settings_cannot_be_saved(host):
    def full(name, number):
        if name == "write":
            raise OSError(errno.ENOSPC, "No space left on device")

    before, isolator = host.values(), host.isolator()
    host.strike = full
    assert "No space left" in failures(isolator.apply(goal("2")))["cgroup system.slice"]
    assert host.values() == before
    host.strike = nothing
    isolator.apply(goal("2"))
    host.strike = full
    isolator.apply(DesiredIsolation())
    assert host.values() == before


def test_isolation_record_from_previous_boot_is_discarded(host):
    host.isolator().apply(goal("2"))
    host.put("proc/sys/kernel/random/boot_id", "second")
    assert host.isolator().apply(DesiredIsolation()).written == []
    assert not host.record.exists()


def test_deleted_isolation_record_is_recreated(host):
    before, isolator = host.values(), host.isolator()
    isolator.apply(goal("2"))
    host.record.unlink()
    isolator.apply(goal("2"))
    host.isolator().apply(DesiredIsolation())
    assert host.values() == before


@pytest.mark.parametrize("damage", [lambda text: text[:40], lambda text: text.replace("user.slice", "../x")])
def test_host_stays_isolated_when_isolation_record_is_damaged(host, damage):
    host.isolator().apply(goal("2"))
    host.record.write_text(damage(host.record.read_text()))
    result = host.isolator().apply(DesiredIsolation())
    assert isinstance(result.record_error, DamagedHostRecordError)
    assert host.values()["system.slice"] == "0-1,3-7"


def test_isolation_record_from_newer_version_is_not_overwritten(host):
    text = json.dumps({"schema": 3, "bootId": "first"})
    host.put(str(host.record), text)
    text += "\n"
    assert "has schema 3" in failures(host.isolator().apply(goal("2")))["record"]
    assert (host.record.read_text(), host.writes) == (text, [])


def test_only_irqs_and_workqueues_are_isolated_on_cgroup_v1(host):
    (host.cgroups / "cpuset.cpus.effective").unlink()
    result = host.isolator().apply(goal("2"))
    assert failures(result).keys() == {"services"}
    assert "cgroup v1" in result.parts[IsolationTarget.SERVICES].failed["services"].hint
    assert (host.values()["system.slice"], host.values()["24"]) == ("0-7", "0-1,3-7")


def test_empty_host_bind_mount_falls_back_to_the_regular_path(host):
    (host.root / HOST_MOUNTS / "proc/irq").mkdir(parents=True)
    host.put(f"{HOST_MOUNTS}/sys/devices/virtual/workqueue/cpumask", "ff")
    host.isolator().apply(goal("2"))
    assert host.read(f"{host.root}/{HOST_MOUNTS}/sys/devices/virtual/workqueue/cpumask") == "fb"
    assert (host.values()["workqueues"], host.values()["24"]) == ("0-7", "0-1,3-7")


def test_workqueue_mask_is_restored_despite_an_isolated_partition(host):
    host.isolator().apply(goal("2"))
    host.put("sys/devices/virtual/workqueue/cpumask_requested", "fb")
    host.put("sys/devices/virtual/workqueue/cpumask", "7b")
    host.isolator().apply(DesiredIsolation())
    assert host.values()["workqueues"] == "0-7"


def test_large_cpu_masks_are_written_as_32_bit_words(host):
    host.put("proc/irq/default_smp_affinity", "ff,ffffffff,ffffffff")
    host.isolator().apply(replace(goal("1,32-59"), nodes={0: CPUSet.parse("0-71")}))
    assert host.read(f"{host.root}/proc/irq/default_smp_affinity") == "ff,f0000000,fffffffd"


def interrupts(result):
    found = result.parts[IsolationTarget.INTERRUPTS]
    return found.pending, failures(result)


def test_irq_that_is_delivered_outside_its_affinity_is_not_isolated(host):
    host.deliver(26, 2)
    text = "the kernel delivers it to exclusive CPU 2, although its affinity is 0"
    assert interrupts(host.isolator().apply(goal("2"))) == ([], {"IRQ 26 (ahci)": text})


def test_idle_irq_is_pending_until_it_fires(host):
    isolator = host.isolator()
    for irq in (24, 25):
        host.deliver(irq, 2, count=5)
    for _ in range(2):
        assert interrupts(isolator.apply(goal("2"))) == (["IRQ 24 (eth0)", "IRQ 25 (eth1)"], {})
    host.deliver(24, 0, count=6)
    host.deliver(25, 2, count=6)  # its previous move was unfinished
    assert interrupts(isolator.apply(goal("2"))) == (["IRQ 25 (eth1)"], {})
    host.deliver(25, 2, count=9)
    for _ in range(2):
        result = isolator.apply(goal("2"))
        assert (interrupts(result)[0], list(failures(result)), result.written) == ([], ["IRQ 25 (eth1)"], [])
    host.deliver(25, 1)
    assert interrupts(isolator.apply(goal("2"))) == ([], {})


def test_managed_irq_is_exempt_only_if_it_is_delivered_to_an_exclusive_cpu(host):
    isolator = host.isolator()
    host.irq(30, "nvme0q1", "0-3")
    for cpu, exempt in ((0, []), (2, ["IRQ 30 (nvme0q1)"]), (1, [])):
        host.deliver(30, cpu)
        assert list(map(str, isolator.apply(goal("2")).parts[IsolationTarget.INTERRUPTS].exempt)) == exempt


@pytest.mark.parametrize("irq", ["24 (eth0)", "26 (ahci)"], ids=["moved", "delivered outside its affinity"])
def test_lack_of_interrupt_vectors_is_explained(host, irq):
    host.deliver(int(irq[:2]), 2, count=0)
    host.fail[f"{irq[:2]}/smp_affinity_list"] = errno.ENOSPC
    error = host.isolator().apply(goal("2")).parts[IsolationTarget.INTERRUPTS].failed[f"IRQ {irq}"]
    assert str(error).startswith("no interrupt vector is free on CPU")
    assert "ethtool -L" in error.hint


def test_unreadable_effective_affinity_is_not_taken_for_isolated(host):
    host.put("proc/irq/26/effective_affinity_list", "junk")
    assert list(failures(host.isolator().apply(goal("2")))) == ["IRQ 26"]


def test_pass_for_the_services_keeps_the_saved_irqs(host):
    before, isolator = host.values(), host.isolator()
    isolator.apply(goal("2"))
    assert list(isolator.apply(goal("2"), only=IsolationTarget.SERVICES).parts) == [IsolationTarget.SERVICES]
    host.isolator().apply(DesiredIsolation())
    assert host.values() == before


@pytest.mark.parametrize("seed", range(3))
def test_passes_before_starts_have_the_effect_of_full_passes(host, tmp_path, seed):
    rng, twin = random.Random(seed), ScriptedHost(tmp_path)
    quick, full = host.isolator(), twin.isolator()
    for number in range(40, 50):
        affinity = rng.choice([host.values()["default"], str(rng.randrange(8))])
        host.irq(number, "new", affinity)
        twin.irq(number, "new", affinity)
        desired = goal(str(CPUSet.of(rng.sample(range(1, 8), rng.randint(1, 4)))), IsolationTarget.INTERRUPTS)
        quick.apply(desired, is_awaited=lambda: True)
        full.apply(desired)
        assert host.values() == twin.values()
    host.isolator().apply(DesiredIsolation())
    full.apply(DesiredIsolation())
    assert host.values() == twin.values()


def test_reused_irq_number_that_passes_before_starts_have_skipped_is_restored(host):
    isolator = host.isolator()
    isolator.apply(goal("2"))
    host.irq(26, "another-device", host.values()["default"])
    for cpus in ("2-3", "2-4"):
        assert isolator.apply(goal(cpus), is_awaited=lambda: True).is_partial
    isolator.apply(DesiredIsolation())
    assert host.values()["26"] == "0-7"


def test_pass_stops_reading_all_irqs_when_a_start_begins_to_wait(host):
    isolator, answers = host.isolator(), iter([False])
    isolator.apply(goal("3"))
    host.irq(24, "eth0", "3")
    host.irq(26, "ahci", "3")
    result = isolator.apply(goal("3"), is_awaited=lambda: next(answers, True))
    assert ([str(write.setting) for write in result.written], result.is_partial) == (["IRQ 24 (eth0)"], True)
