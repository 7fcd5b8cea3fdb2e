"""Memory decreases that the kubelet refuses, on a scripted cgroup v2 with systemd. `test_memory_holder_real.py` has cgroup v1."""

from __future__ import annotations

import errno
import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from pinfold.daemon.enforce.memory_holder import HOLD_SECONDS, REPEAT_SECONDS, start_memory_holder
from pinfold.enforcement.formats.nri import ContainerEvent, Event, UpdateRejectedError
from pinfold.enforcement.rules.resize_writes import REPORT_SECONDS
from pinfold.startup.backends import build_no_op_enforcement
from pinfold.tools.installation.unpin import unpin_cgroups
from tests.daemon.enforce.judged_node import machine, start_node  # noqa: F401
from tests.daemon.enforce.remembering_node import BLOCKED, Size

MIB = 1 << 20
long = pytest.mark.long(light=True)


@pytest.fixture
def here(start_node):  # noqa: F811
    return start_node()


def start_reader(here, **others):
    """Start a pod whose container `app` needs 8 MiB, and has filled its 128 MiB with page cache."""
    pod = here.run_pod("db", app=1000, **others)
    here.resize_pod(pod, app=Size(1000, 128))
    here.use_memory(pod, "app", 8)
    return pod


def shrink(here, pod, mib=64, **sizes):
    here.resize_pod(pod, **(sizes or {"app": Size(1000, mib)}))
    assert pod.error == BLOCKED
    here.agent.follow_memory()


def hold(here):
    pod = start_reader(here)
    shrink(here, pod)
    assert here.list_held() == [(pod, "app"), (pod, None)]
    return pod


def complete(here, pod):
    here.apply_resize(pod)
    here.catch_up()
    here.agent.follow_memory()
    assert (pod.error, pod.actual, here.list_held()) == ("", pod.allocated, [])


def saved_file(here):
    return Path(here.config.state.directory, "memory_holds")


def high_file(here, pod, name="app"):
    return here.node.directory(pod, name) / "memory.high"


def test_decrease_and_the_cpus_of_its_patch_complete_and_nothing_stays(here):
    pod = start_reader(here)
    shrink(here, pod, app=Size(2000, 64))
    assert saved_file(here).exists()
    complete(here, pod)
    here.agent.follow_memory(REPORT_SECONDS)
    assert not saved_file(here).exists()


@long
def test_hold_begins_before_the_status_shows_the_error(here):
    pod = start_reader(here)
    here.request_resize(pod, app=Size(1000, 64))
    here.decide_resize(pod)
    here.catch_up()
    here.agent.follow_memory()
    complete(here, pod)


def test_container_that_the_resize_restarts_keeps_its_limit_while_it_stops(here):
    pod = start_reader(here)
    pod.resize_policies["app"] = [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]
    here.request_resize(pod, app=Size(1000, 64))
    here.decide_resize(pod)
    here.catch_up()
    here.agent.follow_memory()
    assert here.list_held() == []


@long
def test_pod_is_held_although_the_cache_belongs_to_a_container_that_keeps_its_limit(here):
    pod = start_reader(here, side=100)
    here.node.kernel.readers.clear()
    here.use_memory(pod, "side", 8)
    here.node.kernel.readers.add(here.node.directory(pod, None))  # as the cache of ended containers is
    measure = here.node.kernel.measure
    assert (
        measure(here.node.directory(pod, "app"))[1] < 64 * MIB < 128 * MIB < measure(here.node.directory(pod, None))[1]
    )
    shrink(here, pod)
    assert here.list_held() == [(pod, None)] * 2
    complete(here, pod)


@long
def test_decrease_of_a_pod_level_limit_holds_the_containers_that_share_it(here):
    pod = here.run_pod("db", pod_millis=3000, app=1000, side=0)
    here.use_memory(pod, "side", 8)
    shrink(here, pod, pod_level=Size(3000, 128))
    assert (pod, "side") in here.list_held()
    complete(here, pod)


@long
def test_no_cache_is_dropped_while_another_container_blocks_the_resize(here):
    pod = start_reader(here, side=100)
    here.use_memory(pod, "side", 40)
    shrink(here, pod, app=Size(1000, 64), side=Size(100, 32))
    assert here.list_held() == []
    here.use_memory(pod, "side", 8)
    here.agent.follow_memory(1)
    complete(here, pod)


def test_hold_is_lifted_before_a_growing_program_reaches_it_and_returns_if_the_program_still_fits(here):
    pod = hold(here)
    here.use_memory(pod, "app", 40)
    here.agent.follow_memory()
    assert here.list_held() == []
    here.agent.follow_memory(1)
    complete(here, pod)


def test_decrease_that_the_kubelet_applies_by_statistics_from_the_hold_is_rejected_if_the_pod_has_outgrown_it(here):
    pod = hold(here)
    (container,) = here.node.list_containers()

    def update(mib):
        event = ContainerEvent(Event.UPDATE_CONTAINER, pod.uid, pod.qos, container, memory_limit_bytes=mib * MIB)
        here.agent.gate.handle_event(event)

    update(64)
    here.use_memory(pod, "app", 100)
    with pytest.raises(UpdateRejectedError, match="pod default/db needs more than its new memory limits"):
        update(64)
    for mib in (0, 128):  # an update of only the CPUs, and a revert
        update(mib)


@long
def test_hold_is_lifted_if_the_kernel_does_not_reclaim_the_cache(here, monkeypatch):
    hold(here)
    monkeypatch.setattr(here.node.kernel, "measure", lambda directory: (8 * MIB, 100 * MIB))
    here.agent.follow_memory()
    assert here.list_held(), "a reader exceeds memory.high for a moment"
    here.agent.follow_memory(0.5)
    assert here.list_held() == []


@long
def test_revert_lifts_the_hold_before_the_kubelet_has_answered(here):
    pod = hold(here)
    here.request_resize(pod, app=Size(1000, 128))
    here.catch_up()
    here.agent.follow_memory()
    assert here.list_held() == []


@long
def test_second_patch_gets_a_hold_for_its_own_size(here):
    pod = hold(here)
    shrink(here, pod, 32)
    complete(here, pod)


def test_hold_ends_after_its_time_and_is_repeated_much_later(here):
    pod = hold(here)
    for seconds in (HOLD_SECONDS, REPEAT_SECONDS - 1):
        here.agent.follow_memory(seconds)
        assert here.list_held() == []
    here.agent.follow_memory(1)
    complete(here, pod)


@long
def test_hold_returns_after_a_daemon_reload(here):
    pod = hold(here)
    here.daemon_reload()
    here.agent.follow_memory()
    here.agent.follow_memory(1)
    complete(here, pod)


@long
def test_hold_that_the_loop_restores_after_a_call_to_systemd_is_lifted_again(here):
    pod = start_reader(here, side=100)
    shrink(here, pod)
    unit = here.node.cgroup(pod).name
    here.agent.before_write = lambda subject: subject == unit and here.agent.follow_memory(HOLD_SECONDS)
    here.run_pod("neighbor", app=1000)  # changes the shared pool, which systemd must load for the slice
    here.agent.call("look")
    assert here.list_held(), "the history no longer writes the hold back"
    here.agent.follow_memory(1)
    assert high_file(here, pod, None).read_text() == "max\n"


@long
@pytest.mark.parametrize(("written_mib", "expected_mib"), [(None, 120), (60, 60)])
def test_memory_high_of_memory_qos_is_restored_unless_the_kubelet_has_replaced_it(here, written_mib, expected_mib):
    pod = start_reader(here)
    high_file(here, pod).write_text(str(120 * MIB))
    shrink(here, pod)
    assert int(high_file(here, pod).read_text()) < 64 * MIB
    if written_mib:
        high_file(here, pod).write_text(str(written_mib * MIB))
    here.agent.follow_memory(HOLD_SECONDS)
    assert int(high_file(here, pod).read_text()) == expected_mib * MIB


@long
def test_pod_is_not_held_below_the_cache_that_its_containers_protect(here):
    pod = start_reader(here, side=100)
    here.use_memory(pod, "side", 8)
    for name, mib in (("app", 128), ("side", 64)):
        (here.node.directory(pod, name) / "memory.min").write_text(str(mib * MIB))
    shrink(here, pod)
    used = sum(here.node.kernel.measure(here.node.directory(pod, name))[1] for name in ("app", "side"))
    assert used <= here.node.kernel.read_bytes(high_file(here, pod, None))
    complete(here, pod)


@long
def test_paused_agent_lets_a_decrease_complete(here):
    pod = start_reader(here)
    here.agent.call("pause", on=True)
    shrink(here, pod)
    complete(here, pod)


def start_next_agent(here):
    here.start_agent()
    here.agent.follow_memory()
    here.agent.follow_memory(REPORT_SECONDS)


def start_agent_without_cgroups(here):
    with ExitStack() as stack:
        assert (
            start_memory_holder(here.config, build_no_op_enforcement("observe-only"), here.node.kernel, stack) is None
        )


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize(
    "way_out",
    [
        start_next_agent,
        start_agent_without_cgroups,
        lambda here: here.release_directly(),
        lambda here: here.check_rollback(),
    ],
    ids=["start", "observe-only", "release", "rollback"],
)
def test_holds_of_a_killed_agent_are_lifted(here, way_out):
    pod = hold(here)
    here.agent.close()
    here.request_resize(pod, app=Size(1000, 128))
    here.deliver_all(pod)
    way_out(here)
    assert (here.list_held(), saved_file(here).exists()) == ([], False)


@long
@pytest.mark.parametrize("end", ["stop", "release"])
def test_agent_lifts_its_holds_before_it_stops_or_answers_a_release(here, end):
    hold(here)
    getattr(here.agent, end)()
    assert (here.list_held(), saved_file(here).exists()) == ([], False)
    here.agent.follow_memory(REPEAT_SECONDS + HOLD_SECONDS)
    assert here.list_held() == []


@long
def test_nothing_is_held_that_cannot_be_saved(here, caplog):
    pod = start_reader(here)
    saved_file(here).mkdir()
    shrink(here, pod)
    assert here.list_held() == []
    assert "the page cache of a memory decrease is not reclaimed" in caplog.text
    saved_file(here).rmdir()
    here.agent.follow_memory(1)
    complete(here, pod)


@long
def test_hold_that_cannot_be_lifted_is_a_problem_until_it_is(here):
    hold(here)
    here.node.kernel.fail["memory.high"] = errno.EIO
    here.agent.follow_memory(HOLD_SECONDS)
    (problem,) = here.agent.holder.problems()
    assert "pod default/db keeps the lower limit" in problem
    here.agent.follow_memory(1)
    assert (here.list_held(), here.agent.holder.problems()) == ([], [])


@long
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ('"schema": 1', '"schema": 2', "supports only 1"),
        ('"directory": "', '"directory": "../', "below the cgroup root"),
    ],
)
def test_release_fails_and_writes_nothing_if_the_saved_holds_cannot_be_used(here, old, new, message):
    hold(here)
    here.agent.close()
    saved_file(here).write_text(saved_file(here).read_text().replace(old, new))
    result = unpin_cgroups(here.config, here.load_state(), apply=True, access=here.access())
    assert message in result["failed"]["memory holds"]
    assert json.loads(saved_file(here).read_text())["pods"]
