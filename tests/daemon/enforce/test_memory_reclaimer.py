"""Memory decreases that the kubelet refuses, on a scripted cgroup v2. `tests/node_vm/inside_page_cache.py` has a real one."""

import errno
import json
import re
import threading
from pathlib import Path

import pytest

from pinfold.daemon.enforce import memory_reclaimer
from pinfold.daemon.enforce.memory_reclaimer import ATTEMPT_SECONDS, WATCH_SECONDS
from pinfold.support.process.worker import Worker
from pinfold.tools.installation.unpin import unpin_cgroups
from tests.daemon.enforce.judged_node import machine, start_node  # noqa: F401
from tests.daemon.enforce.remembering_node import BLOCKED, Size
from tests.harness.waiting import wait_until
from tests.systemd.cache import REPOSITORY

MIB = 1 << 20
long = pytest.mark.long(light=True)


@pytest.fixture
def here(start_node):  # noqa: F811
    return start_node()


def start_reader(here, name="db", **others):
    """Start a pod whose container `app` needs 8 MiB, and has filled its 128 MiB with page cache."""
    pod = here.run_pod(name, app=1000, **others)
    here.resize_pod(pod, app=Size(1000, 128))
    here.use_memory(pod, "app", 8)
    return pod


def shrink(here, pod, mib=64, **sizes):
    here.resize_pod(pod, **(sizes or {"app": Size(1000, mib)}))
    assert pod.error == BLOCKED
    here.agent.follow_memory()


def begin_attempt(here):
    pod = start_reader(here)
    shrink(here, pod)
    assert here.list_reclaimed() == {here.node.directory(pod, "app"): 92 * MIB}
    return pod


def complete(here, pod):
    here.apply_resize(pod)
    here.catch_up()
    assert (pod.error, pod.actual) == ("", pod.allocated)
    assert_no_more_reclaim(here)


def assert_no_more_reclaim(here):
    here.list_reclaimed()
    here.node.kernel.refill(1 << 30)
    here.catch_up()
    for seconds in (0, WATCH_SECONDS, 3600):
        here.agent.follow_memory(seconds)
    assert here.list_reclaimed() == {}


def list_reasons(here):
    return [(event.reason, event.warning) for event in here.agent.events]


def test_decrease_and_the_cpus_of_its_patch_complete_without_a_change_of_a_memory_setting(here):
    pod = start_reader(here)
    shrink(here, pod, app=Size(2000, 64))
    complete(here, pod)
    assert {Path(path).name for path, _ in here.node.kernel.writes if "/memory." in path} == {"memory.reclaim"}
    assert list_reasons(here) == [("ReclaimingCache", False)]


def test_cache_that_a_reader_has_refilled_is_reclaimed_again(here):
    pod = begin_attempt(here)
    here.node.kernel.refill(40 * MIB)
    here.agent.follow_memory(0.02)
    complete(here, pod)


def test_cache_that_is_refilled_between_two_reads_is_not_taken_for_the_programs_own_memory(here, monkeypatch):
    pod = begin_attempt(here)
    measure = here.node.kernel.measure

    def measure_and_refill(directory):
        found = measure(directory)
        here.node.kernel.refill(60 * MIB)
        return found

    with monkeypatch.context() as patch:
        patch.setattr(here.node.kernel, "measure", measure_and_refill)
        here.agent.reclaimer.attempts[pod.uid].step()
    here.agent.follow_memory()
    assert list_reasons(here) == [("ReclaimingCache", False)]


@long
def test_attempt_begins_before_the_status_shows_the_error(here):
    pod = start_reader(here)
    here.request_resize(pod, app=Size(1000, 64))
    here.decide_resize(pod)
    here.catch_up()
    here.agent.follow_memory()
    complete(here, pod)


@long
def test_decrease_that_nothing_blocks_costs_no_cache_and_no_event(here):
    pod = start_reader(here)
    here.node.kernel.ceilings[here.node.directory(pod, "app")] = 60 * MIB
    here.request_resize(pod, app=Size(1000, 64))
    here.decide_resize(pod)
    here.catch_up()
    here.agent.follow_memory(WATCH_SECONDS)
    assert (here.list_reclaimed(), here.agent.events) == ({}, [])


def test_container_that_the_resize_restarts_keeps_its_cache_while_it_stops(here):
    pod = start_reader(here)
    pod.resize_policies["app"] = [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]
    here.request_resize(pod, app=Size(1000, 64))
    here.decide_resize(pod)
    assert_no_more_reclaim(here)


@long
def test_cache_of_ended_containers_is_reclaimed_through_the_pod(here):
    pod = start_reader(here, side=100)
    here.node.kernel.readers = {here.node.directory(pod, None)}
    shrink(here, pod)
    assert list(here.list_reclaimed()) == [here.node.directory(pod, None)]
    complete(here, pod)


@long
def test_decrease_of_a_pod_level_limit_reclaims_in_the_containers_that_share_it(here):
    pod = here.run_pod("db", pod_millis=3000, app=1000, side=0)
    here.use_memory(pod, "side", 8)
    shrink(here, pod, pod_level=Size(3000, 128))
    assert here.node.directory(pod, "side") in here.list_reclaimed()
    complete(here, pod)


@long
def test_no_cache_is_dropped_while_another_container_blocks_the_resize(here):
    pod = start_reader(here, side=100)
    here.use_memory(pod, "side", 40)
    shrink(here, pod, app=Size(1000, 64), side=Size(100, 32))
    assert (here.list_reclaimed(), list_reasons(here)) == ({}, [("CacheNotReclaimed", True)])
    assert "container side needs 40Mi without its cache, and its new limit is 32Mi" in here.agent.events[0].message


def test_program_that_reaches_the_new_limit_ends_the_attempt_for_that_size(here):
    pod = begin_attempt(here)
    here.use_memory(pod, "app", 64)
    here.agent.follow_memory()
    here.use_memory(pod, "app", 8)
    here.resize_pod(pod, app=Size(2000, 64))
    assert_no_more_reclaim(here)
    assert (pod.error, list_reasons(here)) == (BLOCKED, [("ReclaimingCache", False), ("CacheNotReclaimed", True)])
    shrink(here, pod, 96)
    complete(here, pod)


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(("needed_mib", "peak_mib"), [(8, 200), (40, 0)], ids=["earlier peak", "large program"])
@pytest.mark.parametrize("has_peak", [True, False])
def test_program_that_may_be_between_two_peaks_is_watched_before_it_loses_any_cache(
    here, needed_mib, peak_mib, has_peak
):
    pod = start_reader(here)
    here.use_memory(pod, "app", needed_mib)
    here.node.kernel.peaks[here.node.directory(pod, "app")] = peak_mib * MIB
    shrink(here, pod)
    here.use_memory(pod, "app", 70 if has_peak else needed_mib)
    here.agent.follow_memory(WATCH_SECONDS - 1)
    assert here.list_reclaimed() == {}
    here.use_memory(pod, "app", needed_mib)
    here.agent.follow_memory(1)
    here.apply_resize(pod)
    assert pod.error == (BLOCKED if has_peak else "")


@long
def test_cache_that_is_not_written_back_yet_is_reclaimed_later(here):
    pod = start_reader(here)
    here.node.kernel.fail["memory.reclaim"] = errno.EAGAIN
    shrink(here, pod)
    here.agent.follow_memory(0.02)
    complete(here, pod)


def test_writer_keeps_its_cache_until_its_unwritten_pages_have_fitted_the_new_limit_for_a_while(here):
    """The kernel kills a program whose limit is lowered to such pages, and the kubelet judges by earlier statistics."""
    pod = start_reader(here)
    unwritten, directory = here.node.kernel.unwritten, here.node.directory(pod, "app")
    for mib in (60, 0, 60, 0):
        unwritten[directory] = mib * MIB
        if pod.error != BLOCKED:
            shrink(here, pod)
        here.agent.follow_memory(WATCH_SECONDS - 1)
    assert here.list_reclaimed() == {}
    here.agent.follow_memory(1)
    complete(here, pod)


def test_unwritten_pages_that_reach_the_new_limit_end_the_attempt(here):
    pod = begin_attempt(here)
    here.node.kernel.unwritten[here.node.directory(pod, "app")] = 60 * MIB
    here.agent.follow_memory()
    here.node.kernel.unwritten.clear()
    assert_no_more_reclaim(here)
    assert "not written back yet" in here.agent.events[-1].message


@long
def test_revert_ends_the_attempt_before_the_kubelet_has_answered(here):
    pod = begin_attempt(here)
    here.request_resize(pod, app=Size(1000, 128))
    assert_no_more_reclaim(here)


def test_attempt_ends_after_its_time_and_is_not_repeated(here):
    begin_attempt(here)
    here.agent.follow_memory(ATTEMPT_SECONDS)
    assert_no_more_reclaim(here)
    assert "has not applied the limit within 120 s" in here.agent.events[-1].message


@long
def test_paused_agent_lets_a_decrease_complete(here):
    pod = start_reader(here)
    here.agent.call("pause", on=True)
    shrink(here, pod)
    complete(here, pod)


@long
def test_release_ends_the_attempt(here):
    begin_attempt(here)
    here.release_through_agent()
    assert_no_more_reclaim(here)


@long
def test_owner_learns_that_the_mount_is_read_only(here):
    pod = start_reader(here)
    here.node.kernel.fail["memory.reclaim"] = errno.EROFS
    shrink(here, pod)
    assert "Read-only file system; give the agent a writable cgroup mount" in here.agent.events[-1].message
    assert_no_more_reclaim(here)


@long
def test_owner_learns_once_that_an_old_kernel_cannot_reclaim(start_node):  # noqa: F811
    here = start_node(linux=(5, 10))
    shrink(here, start_reader(here))
    here.agent.call("look")
    assert (here.list_reclaimed(), list_reasons(here)) == ({}, [("CacheNotReclaimed", True)])
    assert "Linux 5.19" in here.agent.events[0].message


def test_write_that_waits_for_one_pods_disk_delays_no_other_pod_and_no_stop(here, monkeypatch):
    slow, other = start_reader(here, "slow"), start_reader(here, "other")
    is_waiting, may_return = threading.Event(), threading.Event()
    write = here.node.kernel.write

    def write_slowly(path, text):
        if path == f"{here.node.directory(slow, 'app')}/memory.reclaim":
            is_waiting.set()
            may_return.wait()
        write(path, text)

    monkeypatch.setattr(here.node.kernel, "write", write_slowly)
    with monkeypatch.context() as patch:
        patch.setattr(memory_reclaimer, "Worker", Worker)
        here.resize_pod(slow, app=Size(1000, 64))
        wait_until(is_waiting.is_set)
        here.resize_pod(other, app=Size(1000, 64))
    slow_thread, other_thread = (here.agent.reclaimer.attempts[pod.uid].worker for pod in (slow, other))
    try:
        wait_until(lambda: here.node.kernel.measure(here.node.directory(other, "app"))[1] < 64 * MIB)
        here.agent.stop()
        other_thread.join()
        assert slow_thread.is_alive()
    finally:
        may_return.set()
    slow_thread.join()


# --- what release 0.10.0 has left ---


def leave_hold(here, old="", new=""):
    """Return the file of a killed agent, and the `memory.high` files that it has written."""
    here.run_pod("db", app=1000)
    here.agent.close()
    text = (REPOSITORY / "fixtures/stored-0.10.0/holds-v2/memory_holds").read_text()
    files = []
    for hold in json.loads(text)["pods"]["db"]["holds"]:
        files.append(here.node.kernel.root / hold["directory"] / "memory.high")
        here.node.kernel.write(files[-1], str(hold["heldBytes"]))
    saved = Path(here.config.state.directory, "memory_holds")
    saved.write_text(text.replace(old, new))
    return saved, files


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("way_out", ["release_directly", "check_rollback"])
def test_holds_of_0_10_0_are_lifted_without_an_agent_unless_the_kubelet_has_replaced_them(here, way_out):
    saved, files = leave_hold(here)
    with pytest.MonkeyPatch.context() as patch:  # systemd would reset the files too
        patch.setattr(type(here.node.manager), "_write", type(here.node.manager).__mro__[1]._write)
        here.node.kernel.write(files[0], str(100 * MIB))
        getattr(here, way_out)()
    assert ([here.node.kernel.read(file) for file in files], saved.exists()) == ([str(100 * MIB), "max"], False)


@long
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [("}}}", "", "Expecting"), ('"directory": "', '"directory": "../', "pod default/db: .* below the cgroup root")],
)
def test_release_fails_and_keeps_the_file_if_the_holds_cannot_be_lifted(here, old, new, message):
    saved, _ = leave_hold(here, old, new)
    result = unpin_cgroups(here.config, here.load_state(), apply=True, access=here.access())
    assert re.search(message, result["failed"]["memory holds"])
    assert saved.exists()
