"""Histories that have broken a rule of `judged_node.py`, as written steps."""

# ruff: noqa: F811 - the tests take the imported fixture as an argument

from itertools import groupby

import pytest

from pinfold.model.cgroup_settings import NO_LIMIT
from tests.daemon.enforce.judged_node import NODE_MIB, STATIC_MEMORY, machine, start_node  # noqa: F401
from tests.daemon.enforce.remembering_node import ALL_CPUS, ALL_NODES, REJECTED, Size
from tests.daemon.systemd_node import KERNELS

long = pytest.mark.long(light=True)
OLDEST, _, NEWEST = KERNELS


def read_quotas(here, pod, name="app"):
    """Return the quotas of a container and its pod, once a resync and a daemon-reload have had their effect."""
    here.agent.call("look")
    here.daemon_reload()
    here.agent.call("look")
    return [here.node.read_quota_us(pod, subject) for subject in (name, None)]


def admit(here, pod, **sizes):
    here.request_resize(pod, **sizes)
    here.decide_resize(pod)


def before_write(here, subject, *steps):
    """Take these steps just before the loop's next write to a file or unit whose name contains `subject`."""

    def interrupt(written):
        if subject in written:
            here.agent.before_write = lambda written: None
            for step in steps:
                step()

    here.agent.before_write = interrupt


# --- quotas ---


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("sizes", [[500], [2500, 3500], [1500, 700]])
def test_statuses_arrive_after_the_kubelet_has_applied_its_resizes(start_node, sizes):
    here = start_node()
    db = here.run_pod("db", app=2000)
    for millis in sizes:
        admit(here, db, app=millis)
        here.apply_resize(db, here.agent.drain)
    while here.in_transit[db]:
        here.deliver(db)
        here.agent.drain()
    assert read_quotas(here, db) == [100 * sizes[-1]] * 2


@long
def test_quota_of_another_program_is_reverted(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.resize_pod(db, app=1500)
    here.node.kernel.write(here.node.kernel.root / here.node.cgroup(db, "app") / "cpu.max", "5000 100000")
    assert read_quotas(here, db) == [150_000, 150_000]


@pytest.mark.parametrize("is_v1", [False, True])
def test_increase_that_no_source_has_reported_yet_survives_a_kill_of_the_agent(start_node, is_v1):
    here = start_node(is_v1=is_v1)
    pod = here.run_pod("db", app=1000, side=500)
    here.request_resize(pod, side=900)
    here.decide_resize(pod)
    here.apply_resize(pod, here.agent.drain)
    for _ in range(2):
        here.agent.call("look")
    assert here.read_usable_millis(pod, "side") == 900
    here.catch_up()
    here.check_all()


def test_higher_quota_that_no_resize_explains_is_reverted_after_the_wait_for_a_report(start_node):
    here = start_node()
    pod = here.run_pod("db", app=1000, side=500)
    here.node.kernel.write(here.node.directory(pod, "side") / "cpu.max", "90000 100000")
    here.agent.call("look")
    assert here.count_new_drift() == {"unknown": 1}
    assert here.read_usable_millis(pod, "side") == 500


def test_kubelets_quota_stays_while_the_resize_is_pending(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.resize_pod(db, app=500)
    here.request_resize(db, app=900)
    here.catch_up()
    here.decide_resize(db)
    here.apply_resize(db)
    assert read_quotas(here, db) == [90_000, 90_000]


@long
def test_container_that_has_lost_its_cpus_has_a_quota_while_its_next_resize_is_pending(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    admit(here, db, app=500)
    here.apply_resize(db, here.agent.drain)
    here.request_resize(db, app=900)
    here.catch_up()
    assert read_quotas(here, db) == [50_000, 50_000]


@long
def test_blocked_decrease_of_a_shared_container_throttles_nothing(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.resize_pod(db, app=3500)
    here.resize_pod(db, app=500, is_blocked=True)
    assert read_quotas(here, db) == [350_000, 350_000]


@pytest.mark.sampled(every=4)
@pytest.mark.parametrize("fault", ["full", "unflushed"])
@pytest.mark.parametrize("pod_millis", [0, 4000])
def test_higher_limit_of_a_sidecar_stays_while_the_state_cannot_be_saved(start_node, fault, pod_millis):
    here = start_node()
    db = here.run_pod("db", pod_millis, app=2000, side=100)
    here.disk.fault = fault
    here.resize_pod(db, side=400)
    assert read_quotas(here, db, "side") == [40_000, NO_LIMIT]
    here.disk.fault = ""
    assert read_quotas(here, db, "side") == [40_000, NO_LIMIT]
    here.resize_pod(db, side=200)
    assert read_quotas(here, db, "side") == [20_000, NO_LIMIT]


@long
def test_unplaced_pod_that_grows_to_a_fraction_gets_its_limit_although_its_status_is_late(start_node):
    here = start_node()
    here.run_pod("job", app=15_000)
    db = here.run_pod("db", app=1000)
    admit(here, db, app=1500)
    here.apply_resize(db, here.agent.drain)  # the agent restores the old quota
    here.catch_up()
    assert read_quotas(here, db) == [150_000, 150_000]


@long
def test_exclusive_container_that_grows_on_a_full_disk_gets_no_quota(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.disk.fault = "full"
    here.resize_pod(db, app=3000)
    assert read_quotas(here, db) == [NO_LIMIT, NO_LIMIT]


@pytest.mark.sampled(every=6)
@pytest.mark.parametrize("way", ["with the agent", "without the agent", "without the agent and the runtime"])
@pytest.mark.parametrize("millis", [1000, 500])
def test_release_during_a_blocked_decrease_leaves_the_limit_in_effect(start_node, way, millis):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.resize_pod(db, app=millis, is_blocked=True)
    if way == "with the agent":
        here.release_through_agent()
    here.agent.close()
    if way.endswith("runtime"):
        enforcement = here.config.enforcement.model_copy(update={"runtimeEndpoint": ""})
        here.config = here.config.model_copy(update={"enforcement": enforcement})
    if way != "with the agent":
        here.release_directly()
    assert [here.node.read_quota_us(db, subject) for subject in ("app", None)] == [200_000, 200_000]


@long
def test_release_while_a_resize_is_pending_gives_an_exclusive_container_its_quota(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.request_resize(db, app=9000)
    here.catch_up()
    here.check_released(here.release_through_agent())


# --- the rule of cgroup v1 for a pod's quota ---


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("is_agent_running", [True, False])
def test_pod_that_lacks_cpus_returns_to_its_size_at_the_first_attempt(start_node, is_agent_running):
    here = start_node(is_v1=True)
    db = here.run_pod("db", app=4000)
    here.resize_pod(db, app=20_000)
    here.request_resize(db, app=4000)
    here.catch_up()
    here.decide_resize(db)
    here.apply_resize(db, here.agent.drain if is_agent_running else lambda: None)
    assert db.error == ""
    here.catch_up()
    assert read_quotas(here, db) == [NO_LIMIT, NO_LIMIT]


@long
@pytest.mark.parametrize(
    ("pod_millis", "first", "second"),
    [
        pytest.param(0, {"app": 2000, "side": 4500}, {"side": 500}, id="a large sidecar"),
        pytest.param(
            9000, {"app": 2000, "side": 0}, {"app": 500, "pod_level": 2500}, id="the last exclusive container"
        ),
    ],
)
def test_decrease_that_the_removed_pod_quota_fails_succeeds_at_the_second_attempt(
    start_node, pod_millis, first, second
):
    here = start_node(is_v1=True)
    db = here.run_pod("db", pod_millis, **first)
    here.resize_pod(db, **second)
    assert db.error == REJECTED
    here.apply_resize(db)
    assert db.error == ""


@long
def test_pod_that_loses_its_cpus_gets_a_quota_with_which_the_kubelet_can_change_its_memory(start_node):
    here = start_node(is_v1=True)
    db = here.run_pod("db", app=1000)
    admit(here, db, app=Size(700, 96))
    here.catch_up()
    here.apply_resize(db)  # the update for memory repeats the old quota
    assert db.error == ""
    here.catch_up()
    assert read_quotas(here, db) == [70_000, 70_000]


@long
def test_container_with_a_fraction_beside_an_exclusive_init_container_shrinks_at_the_first_attempt(start_node):
    here = start_node(is_v1=True)
    db = here.run_pod("db", init=12_000, app=12_000)
    here.resize_pod(db, app=12_500)
    here.resize_pod(db, app=11_500)
    assert (db.error, read_quotas(here, db)) == ("", [1_150_000, 1_200_000])


def test_pod_has_no_quota_only_while_its_exclusive_init_container_runs(start_node):
    here = start_node(is_v1=True)
    db = here.bind_pod("db", {"init": 1000, "app": 1500})
    while "app" not in db.running:
        here.catch_up()
        if "init" in db.running:
            quota_beside_init_us = here.node.read_quota_us(db, None)
        here.advance_pod(db)
    here.catch_up()
    assert (quota_beside_init_us, here.node.read_quota_us(db, None)) == (NO_LIMIT, 150_000)
    here.resize_pod(db, app=300)
    assert (db.error, read_quotas(here, db)) == ("", [30_000, 100_000])


@long
def test_container_that_lacks_cpus_gets_its_quota_after_its_pod_has_grown(start_node):
    here = start_node(is_v1=True)
    db = here.run_pod("db", app=2000)
    here.node.manager.update(here.node.cgroup(db), {"CPUQuota": "200%"})  # the last write of a resize of its memory
    admit(here, db, app=20_000)
    here.catch_up()
    assert [here.node.read_quota_us(db, subject) for subject in ("app", None)] == [2_000_000, 2_000_000]


@long
def test_force_deleted_pod_loses_the_quota_of_an_increase_that_was_reverted(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.resize_pod(db, app=500)
    here.resize_pod(db, app=7500, is_blocked=True)
    admit(here, db, app=500)
    here.request_resize(db, app=700)
    here.catch_up()
    here.delete_pod(db, by_force=True)
    here.bind_pod("next", {"app": 1000}, name="db")
    here.catch_up()
    assert read_quotas(here, db) == [50_000, 50_000]


# --- cpusets ---


def test_container_beside_an_init_container_of_its_size_keeps_its_cpu_time_in_a_resize(start_node):
    here = start_node()
    db, web = here.run_pod("db", init=12_000, app=12_000), here.run_pod("web", app=500)
    for millis in (12_500, 11_500, 12_000):
        here.resize_pod(db, app=millis)
        here.check_all()
        assert (here.read_usable_millis(db, "app"), str(here.node.read_effective(web, "app"))) == (millis, "0,5-7")


@long
def test_container_that_nri_lists_before_an_unseen_start_is_pinned_once_its_status_shows_it(start_node):
    here = start_node()
    db = here.bind_pod("db", {"side": 100, "app": 2000})
    for _ in range(3):  # `side` runs, and `app` is created
        here.catch_up()
        here.advance_pod(db)
    here.agent.disconnect()
    here.agent.connect()
    here.catch_up()
    here.agent.disconnect()
    here.advance_pod(db)
    here.agent.drain()
    here.catch_up()
    assert here.node.read_effective(db, "app") == here.agent.manager.state.grants.cpu.entries["db"]["app"]


@long
def test_cpuset_that_a_resize_has_cleared_does_not_return_in_a_daemon_reload(start_node):
    here = start_node()
    here.run_pod("first", app=1000)
    here.disk.fault = "full"
    web = here.bind_pod("web", {"app": 500})
    here.catch_up()
    here.advance_pod(web)
    here.advance_pod(web)  # the gate gives it the shared pool, also in a drop-in
    here.agent.disconnect()
    admit(here, web, app=700)
    here.apply_resize(web)  # systemd clears that cpuset, so the container seems to inherit
    here.agent.connect()
    here.disk.fault = ""
    here.delete_pod(here.node.pods["first"])
    here.catch_up()
    here.daemon_reload()
    assert here.node.read_effective(web, "app") == ALL_CPUS


@long
def test_rollback_keeps_a_container_with_an_older_pool_off_exclusive_cpus(start_node):
    here = start_node()
    web = here.run_pod("web", app=500)
    here.run_pod("db", app=2000)
    here.agent.close()
    here.node.manager.update(here.node.cgroup(web, "app"), {"AllowedCPUs": "0-14"})
    here.check_rollback()
    assert str(here.node.read_effective(web, "app")) == "0,3-14"


@long
def test_pod_keeps_the_cpus_that_systemd_has_restored_if_it_needs_them_again(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000, side=100)
    here.resize_pod(db, app=1000)
    here.daemon_reload()  # systemd now has all CPUs for the pod
    job = here.bind_pod("job", {"app": 2000})
    here.catch_up()  # the pod loses CPUs 2-3, of which systemd is not told yet
    here.agent.disconnect()
    admit(here, db, app=2000)
    here.apply_resize(db)
    here.delete_pod(job)
    here.agent.connect()
    here.catch_up()  # only its quota differs, and the call for that must not load the older CPUs
    here.check_all()
    assert len(here.node.read_effective(db, "app")) == 2


@long
def test_pinned_pod_leaves_the_shared_pool_once_its_status_shows_a_restarted_container(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.stop(db, "app")
    here.create_and_start(db, "app")
    here.bind_pod("job", {"app": 1000})
    here.deliver_all(here.node.pods["job"])
    here.agent.call("look")  # the status still lists the old container, which has no tasks
    here.catch_up()
    assert str(here.node.read_effective(db, None)) == "0-2"


@long
def test_container_that_the_loop_has_let_inherit_before_its_start_is_no_drift(start_node):
    here = start_node(runtime="cri-o", topologyManagerPolicy="single-numa-node", **STATIC_MEMORY)
    here.resize_pod(here.run_pod("db", app=2000), app=Size(2000, NODE_MIB + 64))
    web = here.bind_pod("web", {"app": 500})
    here.catch_up()
    here.advance_pod(web)
    here.agent.call("look")
    here.advance_pod(web)  # its memory is not confined, so the gate asks the loop first
    here.catch_up()
    here.check_drift()
    assert str(here.node.read_effective(web, "app")) == "0,3-15"


@long
def test_container_with_all_cpus_that_begins_to_inherit_is_no_drift(start_node):
    here = start_node(**STATIC_MEMORY)
    db = here.run_pod("db", init=2000, app=500)
    here.delete_pod(db, by_force=True)
    here.bind_pod("next", {"app": 1000}, name="db")
    here.catch_up()
    here.check_drift()
    assert str(here.node.read_effective(db, "app")) == "0,2-15"


@long
def test_cpuset_that_systemd_applies_once_a_pod_is_no_longer_locked_is_no_drift(start_node):
    here = start_node(linux=OLDEST, runtime="cri-o", **STATIC_MEMORY)
    db = here.bind_pod("db", {"init": 2000, "app": 1000})
    here.catch_up()
    here.advance_pod(db)
    here.advance_pod(db)  # the NUMA node in the spec of the init container locks the pod's empty cpuset
    here.catch_up()
    here.advance_pod(db)
    here.advance_pod(db)
    here.agent.call("look")
    here.advance_pod(db)
    here.catch_up()
    here.check_drift()
    assert str(here.node.read_effective(db, "app")) == "1"


@long
def test_start_between_the_drop_in_and_the_cgroup_of_its_pod_does_not_undo_that_write(start_node):
    here = start_node(linux=OLDEST, **STATIC_MEMORY)
    db = here.bind_pod("db", {"app": 2000})
    here.node.run_sandbox(db)
    before_write(here, "poddb.slice/cpuset.cpus", lambda: here.create_and_start(db, "app"))
    here.catch_up()
    cpusets = [cpus for file, cpus in here.node.kernel.writes if file.endswith("poddb.slice/cpuset.cpus")]
    assert [cpus for cpus, _ in groupby(cpusets)] == ["0-15", "0-2"]


@long
def test_container_starts_in_the_shared_pool_while_its_pod_still_has_only_its_former_cpus(start_node):
    here = start_node(topologyManagerScope="pod")
    db = here.run_pod("db", 3000, app=1000, side=0)
    admit(here, db, pod_level=3500)
    here.apply_resize(db, here.agent.drain)
    here.bind_pod("next", {"app": 3000})  # it takes the CPUs that `db` gives up
    before_write(here, "poddb", lambda: here.stop(db, "app"), lambda: here.create_and_start(db, "app"))
    here.catch_up()
    assert here.agent.gate.reported.outcomes[db.ids["app"]] == "shared"


@long
def test_debug_container_of_a_force_deleted_pod_gets_all_numa_nodes(start_node):
    here = start_node(topologyManagerScope="pod", **STATIC_MEMORY)
    db = here.run_pod("db", 3000, app=1000, side=0)
    here.create_and_start(db, "debug")
    here.catch_up()
    here.delete_pod(db, by_force=True)
    here.bind_pod("next", {"app": 1000}, name="db")
    here.catch_up()
    assert here.node.read_effective(db, "debug", "mems") == ALL_NODES


# --- the cases in which the generated histories allow a resync, or drift ---


@long
def test_resize_between_a_drop_in_and_its_cgroup_is_repaired_by_the_resync_after_a_daemon_reload(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    admit(here, db, app=Size(2000, 128))
    here.apply_resize(db)
    admit(here, db, app=Size(2000, 256))
    before_write(here, ".scope/cpu.max", lambda: here.apply_resize(db))
    here.catch_up()
    here.catch_up()
    here.daemon_reload()
    assert here.node.read_quota_us(db, "app") == 200_000
    assert read_quotas(here, db) == [NO_LIMIT, NO_LIMIT]


def test_resize_there_and_back_between_two_passes_is_repaired_before_wait_accepts_it(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.let_move(db)
    here.agent.disconnect()
    for millis in (3000, 2000):
        admit(here, db, app=millis)
        here.apply_resize(db)
    assert (here.node.read_quota_us(db, "app"), here.is_accepted(db)) == (200_000, False)
    here.catch_up()
    assert (here.node.read_quota_us(db, "app"), here.is_accepted(db)) == (NO_LIMIT, True)


@long
def test_annotation_changes_only_at_the_end_of_a_resize_that_changes_no_allocation(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    before = db.annotation
    admit(here, db, app=Size(2000, 128))
    here.catch_up()
    assert (db.annotation, here.is_accepted(db)) == (before, False)
    here.apply_resize(db)
    here.catch_up()
    assert here.is_accepted(db)


@long
def test_wait_accepts_a_pod_without_an_agent_until_it_restarts_or_is_released(start_node):
    here = start_node()
    db, cache = here.run_pod("db", app=2000), here.run_pod("cache", app=1000)
    here.agent.close()
    here.stop(db, "app")
    here.create_and_start(db, "app")
    assert (here.is_accepted(db), here.is_accepted(cache)) == (False, True)
    here.check_wait()
    here.check_released(here.release_directly())


@long
def test_resize_that_cannot_be_saved_is_not_verified(start_node):
    here = start_node()
    db = here.run_pod("db", app=2000)
    here.disk.fault = "full"
    here.resize_pod(db, app=3000)
    assert not here.is_accepted(db)


@long
def test_older_pool_that_an_unseen_resize_restores_is_repaired_and_counted_as_drift(start_node):
    here = start_node()
    web = here.run_pod("web", app=500)
    here.run_pod("db", app=2000)  # systemd is not told yet that `web` has lost CPUs 1-2
    here.agent.disconnect()
    for millis in (700, 500):
        admit(here, web, app=millis)
        here.apply_resize(web)
    here.deliver_all(web)
    assert here.count_new_drift()["unknown"]
    assert str(here.node.read_effective(web, "app")) == "0,3-15"
