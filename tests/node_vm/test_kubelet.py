"""The shipped unit beside the packaged kubelet and containerd: NRI, cgroup v2, the systemd driver, two NUMA nodes, one reboot.

CPUs 0-3 are NUMA node 0, CPUs 4-7 node 1, and 0-1 are reserved. `inside_kubelet.py` starts these pods in order:

    web    Burstable
    db     2 exclusive CPUs; deleted before the reboot
    cache  2 exclusive CPUs, and a container `proxy` with a fraction of a CPU
    batch  BestEffort
    pool   a pod-level allocation of 2 CPUs; deleted at once
    late   placed while it runs; deleted at once
    new    after the reboot, while the chart's pod replaces the unit: 2 exclusive CPUs; deleted at once
    native after the reboot, pinned by the kubelet between a rollback and a migration: 2 exclusive CPUs; then deleted
    crun   after the reboot, with crun: 1 exclusive CPU, and a container `beside` with a fraction of a CPU

Then `inside_twin.py` runs the same seeded pods under the static kubelet and under pinfold.
`inside_memory.py` fills a NUMA node, with and without pinfold. `inside_ways_out.py` resizes pods after pinfold has left.
`inside_page_cache.py` lowers memory limits that are full of cache. `inside_programs.py` resizes real programs.
"""

import json
import os
from collections import Counter
from pathlib import Path

import pytest

from pinfold.model.cpuset import CPUSet
from tests import rotation
from tests.e2e import packages
from tests.e2e.images import PAUSE, busybox_archive
from tests.node_vm.daemonset import write_static_pod
from tests.node_vm.inside_kubelet import IMAGE
from tests.node_vm.inside_memory import CACHE_MIB, HUGE_MIB, PROGRAM_MIB
from tests.node_vm.inside_page_cache import ALONE, LAST_MIB, LAST_POD_LEVEL_MIB, WITH_SIDECARS
from tests.node_vm.inside_twin import TUNED
from tests.node_vm.scenario import Seen, run_scenario, step
from tests.programs.history import find_added_harm
from tests.programs.root import install_programs
from tests.systemd.document import bash_blocks
from tests.twin.allowances import count_cpus
from tests.twin.allowed import ALLOWED, RELEASED, allow_inherited_cpus, compare_allowances, side_effects
from tests.twin.compare import Allowed, unexplained
from tests.twin.pods import seeded_pods, seeded_shapes
from tests.twin.shapes import Bounds, remainder_millis

pytestmark = [pytest.mark.long, pytest.mark.timeout(7200)]

EXCLUSIVE = {"db": {"cpus": "2-3", "mems": "0", "quota": "max"}, "cache": {"cpus": "4-5", "mems": "1", "quota": "max"}}
SHARED = ("web", "proxy", "batch")
IS_OLD_LINUX = packages.PLATFORM.linux == packages.LINUX_5_10
SHARED_POOL = "0-1,6-7"
AGENT_STEPS = ("agent start", "pinning", "drift repair", "release", "release without an agent", "uninstall")
# a pod-level allocation that fits one NUMA node, and leaves whole CPUs beside `main`
(SHAPE,) = seeded_shapes(Bounds(budget=4000, lowest_limit=300, containers=3), range(1000, 4000, 1000))
SETTINGS_STAY = [
    Allowed("settings-stay", subject, setting, lambda each, value=value: each.pinfold == value)
    for subject in ("burstable/burst", "guaranteed/fraction")
    for setting, value in {**TUNED, "device": "opens"}.items()
]
# The twin grants the devices again after a reload and a resize, as a hotplug agent would. A release cannot know that.
LATER_DEVICES = Allowed("release", "guaranteed/*", "device", lambda each: each.step in RELEASED)


def exact_quota(everything: Seen, event: str) -> list[Allowed]:
    """The kubelet's quota is rounded up by a daemon-reload, or from the start by runc 1.4. The agent may have repaired that."""
    limit_millis = int(seeded_pods()["guaranteed"]["fraction"]["limits"]["cpu"].removesuffix("m"))
    expected = {"cpu.max": f"{limit_millis * 100} 100000"}
    if event == "daemon-reload":  # if the agent calls the runtime, that restores the OOM group too
        before = step(everything, "twin_kubelet")["pinning"]["guaranteed/fraction"]
        expected["memory.oom.group"] = before["memory.oom.group"]
    return [
        Allowed("exact-quota", "guaranteed/fraction", setting, lambda each: each.pinfold == expected[each.setting])
        for setting in expected
    ]


@pytest.fixture(scope="module")
def everything(pinfold_job: Path, tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Seen:
    directory = tmp_path_factory.mktemp("kubelet")
    (twin_pods := directory / "twin_pods.json").write_text(json.dumps(seeded_pods()))
    (twin_shape := directory / "twin_shape.json").write_text(json.dumps(SHAPE))
    try:
        files = [
            twin_pods,
            twin_shape,
            *packages.list_node_programs(),
            busybox_archive(directory / "busybox.tar", IMAGE, PAUSE),
            write_static_pod(directory / "pinfold.json"),
        ]
    except pytest.skip.Exception as missing:
        if os.environ.get("CI"):
            pytest.fail(str(missing))
        raise
    if rotation.is_selected(pytestconfig, "vm:programs"):
        (seeds := directory / "kill_seeds.json").write_text(os.environ.get("PINFOLD_KILL_SEEDS", "[10]"))
        files += [seeds, install_programs()]
    (roll_back,) = bash_blocks("migration.md", "Roll back without the chart")
    guides = {
        "roll back": [roll_back.replace("--kubelet-version 1.36", f"--kubelet-version {packages.KUBERNETES_MINOR}")],
        "migrate": bash_blocks("migration.md", "Migrate a node without the chart"),
    }
    return run_scenario("inside_kubelet", pinfold_job, directory, files, guides=guides)


def placement(container: Seen) -> Seen:
    return {key: container[key] for key in ("cpus", "mems", "quota")}


def test_unit_starts_together_with_the_kubelet_and_containerd(everything: Seen) -> None:
    seen = step(everything, "start")
    assert [each for each in seen["ran"] if each["code"] != 0] == []
    assert (seen["ActiveState"], seen["NRestarts"]) == ("active", "0")


@pytest.mark.parametrize("name", EXCLUSIVE)
def test_exclusive_container_starts_pinned_to_one_numa_node(everything: Seen, name: str) -> None:
    seen = step(everything, "pods")
    assert seen["printed"][name] == EXCLUSIVE[name]
    assert placement(seen["running"][name]) == EXCLUSIVE[name]


def test_running_shared_containers_are_moved_off_exclusive_cpus(everything: Seen) -> None:
    seen = step(everything, "pods")
    assert seen["printed"]["web"]["cpus"] == "0-7"
    assert {seen["running"][name]["cpus"] for name in SHARED} == {SHARED_POOL}
    assert [seen["running"][name]["quota"] for name in SHARED] == ["90000", "90000", "max"]


def test_new_shared_pod_starts_outside_exclusive_cpus(everything: Seen) -> None:
    assert step(everything, "pods")["printed"]["batch"] == {"cpus": SHARED_POOL, "mems": "0-1", "quota": "max"}


def test_container_with_only_pinned_memory_starts_in_the_shared_pool(everything: Seen) -> None:
    proxy = step(everything, "pods")["printed"]["proxy"]
    assert proxy["cpus"] == SHARED_POOL
    assert proxy["mems"] in ("0", "1")


@pytest.mark.parametrize("event", ["daemon-reload without the agent", "restart of the kubelet", "restart of the agent"])
def test_component_restart_does_not_move_or_restart_containers(everything: Seen, event: str) -> None:
    assert step(everything, "restarts")[event] == step(everything, "pods")["running"]


@pytest.mark.exhaustive("page-cache")
@pytest.mark.parametrize("pod", [*ALONE, *WITH_SIDECARS])
def test_memory_decrease_completes_if_only_cache_is_in_its_way(everything: Seen, pod: str) -> None:
    seen = step(everything, "page_cache")
    containers = [LAST_MIB] if pod in ALONE else [LAST_MIB] * 2
    limits = [*containers, LAST_POD_LEVEL_MIB if pod == "pod-level" else sum(containers)]
    assert (seen[pod]["limits"], seen[pod]["restarts"]) == (limits, 0)
    assert (seen[pod]["ended"], seen["kills"]) == ([], 0)


@pytest.mark.exhaustive("vm:programs")
def test_programs_are_unharmed_without_pinfold_and_their_cache_blocks_a_decrease(everything: Seen) -> None:
    seen = step(everything, "programs_without_pinfold")
    assert (any(seen["harm"].values()), seen["has decreased"]) == (False, False), seen


@pytest.mark.exhaustive("vm:programs")
def test_programs_are_no_worse_off_with_pinfold_and_get_the_decrease_that_fits(everything: Seen) -> None:
    seen, without = step(everything, "programs_with_pinfold"), step(everything, "programs_without_pinfold")
    assert (find_added_harm(seen["harm"], without["harm"]), seen["has decreased"]) == ([], True)


@pytest.mark.exhaustive("vm:programs")
def test_programs_are_no_worse_off_if_the_agent_is_killed(everything: Seen) -> None:
    without = step(everything, "programs_without_pinfold")
    for seed, seen in step(everything, "programs_with_killed_agent").items():
        assert find_added_harm(seen["harm"], without["harm"]) == [], f"seed {seed}"


@pytest.mark.exhaustive("vm:programs")
@pytest.mark.parametrize("after", ["increase", "neighbor"])
@pytest.mark.parametrize("program", ["OpenMP", "io_uring"])
def test_new_threads_get_the_present_cpus_of_their_container(everything: Seen, program: str, after: str) -> None:
    seen = step(everything, "programs_with_pinfold")["threads"][after]
    assert {CPUSet.parse(cpus) for cpus in seen[program]} == {CPUSet.parse(seen["cpuset"])}


@pytest.mark.parametrize("event", ["resize", "daemon-reload"])
def test_no_container_leaves_its_cpuset_even_for_a_moment(everything: Seen, event: str) -> None:
    assert step(everything, "rewrites")[event] == {}


def test_cpus_of_a_deleted_pod_return_to_the_shared_pool(everything: Seen) -> None:
    cpus = {name: container["cpus"] for name, container in step(everything, "delete").items()}
    assert cpus == {"cache": "4-5", **dict.fromkeys(SHARED, "0-3,6-7")}


def test_changes_of_the_shared_pool_write_no_burstable_or_best_effort_pod(everything: Seen) -> None:
    assert step(everything, "own_cpusets") == {"web": ["", ""], "batch": ["", ""]}


def test_containers_are_pinned_again_after_a_reboot(everything: Seen) -> None:
    seen = step(everything, "after_reboot")
    cache = seen["running"]["cache"]
    assert (seen["ActiveState"], seen["NRestarts"]) == ("active", "0")
    assert placement(cache) in EXCLUSIVE.values()
    rest = CPUSet.parse("0-7") - CPUSet.parse(cache["cpus"])
    assert {seen["running"][name]["cpus"] for name in SHARED} == {str(rest)}


def test_agent_unit_starts_after_containerd_and_before_the_kubelet(everything: Seen) -> None:
    assert step(everything, "after_reboot")["order"] == ["containerd", "pinfold", "kubelet"]


def test_containers_start_on_their_previous_cpus_after_a_reboot(everything: Seen) -> None:
    seen, before = step(everything, "after_reboot"), step(everything, "delete")
    assert seen["printed"] == {name: placement(container) for name, container in before.items()}
    assert placement(seen["running"]["cache"]) == EXCLUSIVE["cache"]
    assert (seen["released"], seen["unpinned"]) == (0, 0)


@pytest.mark.exhaustive("vm:twin")
def test_unprivileged_agent_pod_replaces_the_systemd_unit_and_pins_containers(everything: Seen) -> None:
    seen = step(everything, "daemonset")
    assert "\nCapEff:\t0000000000800002\n" in seen["agent"]
    assert seen["taken over"] == seen["before"]
    assert seen["printed"] == placement(seen["running"]["new"]) == EXCLUSIVE["db"]
    assert {seen["running"][name]["cpus"] for name in SHARED} == {SHARED_POOL}
    assert f"\nCpus_allowed_list:\t{SHARED_POOL}\n" in seen["agent"]
    assert (seen["problems"], seen["weight"]) == ([], 39)


@pytest.mark.exhaustive("vm:twin")
def test_cpusets_and_quotas_set_by_the_agent_pod_survive_a_daemon_reload(everything: Seen) -> None:
    seen = step(everything, "daemonset")
    assert seen["daemon-reload"] == seen["running"]


@pytest.mark.exhaustive("vm:twin")
def test_agent_pod_can_release_the_node(everything: Seen) -> None:
    seen = step(everything, "daemonset")
    assert seen["release"]["code"] == 0
    assert {(each["cpus"], each["mems"]) for each in seen["released"].values()} == {("0-7", "0-1")}


@pytest.mark.exhaustive("vm:twin")
def test_agent_pod_moves_the_threads_of_another_user_and_keeps_their_bindings(everything: Seen) -> None:
    seen = step(everything, "daemonset")
    assert (seen["released threads"], seen["resumed threads"]) == (["0-7", "3"], ["2-3", "3"])


@pytest.mark.exhaustive("vm:twin")
def test_agent_pod_applies_and_reverts_host_isolation(everything: Seen) -> None:
    seen = step(everything, "daemonset")
    interrupt = CPUSet.parse(seen["host before"]["interrupt"]) & CPUSet.parse(SHARED_POOL)
    assert seen["isolated host"] == {"services": SHARED_POOL, "interrupt": str(interrupt), "workqueues": "c3"}
    assert seen["host at the start"] == {"interrupts": "c3"}
    assert seen["released host"] == seen["host before"]


@pytest.mark.exhaustive("vm:twin")
def test_agent_pod_measures_interference(everything: Seen) -> None:
    reading = step(everything, "daemonset")["interference"][0]
    assert reading["cpus"] == "2-3"
    assert reading["others"] is not None
    assert (reading["lost"] is None) == IS_OLD_LINUX  # it needs Linux 5.13


@pytest.mark.exhaustive("vm:kubelet")
def test_kubelet_keeps_existing_allocations_after_a_rollback(everything: Seen) -> None:
    seen = step(everything, "roll_back")
    assert (seen["ActiveState"], seen["UnitFileState"]) == ("inactive", "disabled")
    assert seen["before the kubelet"] == seen["before"]
    assert seen["running"]["cache"] == seen["before"]["cache"]
    assert seen["running"]["proxy"]["mems"] == "1"
    assert placement(seen["running"]["native"]) == EXCLUSIVE["db"]
    assert {seen["running"][name]["cpus"] for name in SHARED} == {SHARED_POOL}


@pytest.mark.exhaustive("vm:kubelet")
def test_migration_from_the_kubelet_moves_no_container(everything: Seen) -> None:
    seen = step(everything, "migrate")
    assert seen["UnitFileState"] == "enabled"
    assert seen["running"] == step(everything, "roll_back")["running"]
    assert {seen["after the deletion"][name]["cpus"] for name in SHARED} == {"0-3,6-7"}


def test_broken_agent_does_not_keep_the_kubelet_from_starting(everything: Seen) -> None:
    assert step(everything, "broken_agent") == {"fails": "active", "hangs": "active"}


def test_non_exclusive_container_starts_in_the_pod_shared_pool(everything: Seen) -> None:
    seen = step(everything, "pod_pool")
    assert seen["slice"] == {"cpus": "2", "mems": "0", "quota": "max"}
    assert seen["member"] == {"cpus": "3", "mems": "0", "quota": "200000"}


def test_memory_page_migration_blocks_neither_systemd_nor_the_agent_loop(everything: Seen) -> None:
    seen = step(everything, "migration")
    assert seen["on node 1 before"] > 50_000
    assert (seen["on node 0 after"] > 50_000) == seen["migrates"]
    assert placement(seen["running"]) == EXCLUSIVE["db"]
    waiting = Counter(seen["waiting"])  # any write to a cpuset can be sampled once
    assert waiting["worker"] > 1 or not seen["migrates"]
    assert max(waiting["systemd"], waiting["loop"]) <= 1


@pytest.mark.exhaustive("vm:twin")
def test_cpuset_changes_apply_to_nested_crun_cgroups(everything: Seen) -> None:
    seen = step(everything, "crun")
    assert seen["cgroup"].endswith(".scope/container")
    assert seen["printed"]["pinned"] == {"cpus": "2", "mems": "0", "quota": "max"}
    assert seen["printed"]["beside"] == {"cpus": "0-1,3,6-7", "mems": "0", "quota": "90000"}
    assert seen["widened"]["beside"]["cpus"] == "0-1,3-7"
    assert (seen["failed"], placement(seen["released"]["pinned"])) == (
        {},
        {"cpus": "0-7", "mems": "0-1", "quota": "100000"},
    )


@pytest.mark.exhaustive("vm:twin")
@pytest.mark.parametrize("event", [*AGENT_STEPS, "daemon-reload", "resize"])
def test_cgroups_equal_those_of_the_static_kubelet(everything: Seen, event: str) -> None:
    kubelet, pinfold = (step(everything, side)[event] for side in ("twin_kubelet", "twin_pinfold"))
    allowed = [*ALLOWED, *SETTINGS_STAY, LATER_DEVICES, allow_inherited_cpus("0-7"), *exact_quota(everything, event)]
    if IS_OLD_LINUX:
        allowed.append(Allowed("parent-cpusets", "guaranteed", "cpuset.mems", lambda each: each.pinfold == "0-1"))
    assert unexplained(event, kubelet, pinfold, allowed) == []


@pytest.mark.exhaustive("vm:twin")
def test_generated_pod_in_pod_scope_keeps_its_cpu_time_and_memory(everything: Seen) -> None:
    kubelet, pinfold = (step(everything, side)["shape"] for side in ("twin_kubelet", "twin_pinfold"))
    assert compare_allowances(SHAPE, kubelet, pinfold) == []
    assert 1000 * (count_cpus(pinfold["shape/sandbox"]) - count_cpus(pinfold["shape/main"])) == remainder_millis(SHAPE)


@pytest.mark.exhaustive("vm:twin")
@pytest.mark.parametrize("event", AGENT_STEPS)
def test_agent_changes_only_cpusets_and_quotas(everything: Seen, event: str) -> None:
    seen = step(everything, "twin_pinfold")
    updated = ["guaranteed/exclusive", "guaranteed/fraction"] if event in RELEASED else []  # they have a stored cpuset
    revoked = [f"release changed device of {subject} from 'opens' to 'denied'" for subject in updated]
    effects = side_effects({name: seen[name] for name in seen["order"]}, event)
    assert sorted(effects) == (revoked if event == "release" else [])
    containers = {subject: each for subject, each in seen[event].items() if "device" in each}
    assert {each["device"] for subject, each in containers.items() if subject not in updated} == {"opens"}
    assert {each["memory.oom.group"] for each in containers.values()} == {"1"}


@pytest.mark.exhaustive("vm:twin")
@pytest.mark.parametrize("event", RELEASED)
def test_released_containers_have_all_cpus_and_their_quota(everything: Seen, event: str) -> None:
    """The comparison with the kubelet allows any cpuset after these events."""
    seen = step(everything, "twin_pinfold")[event]
    containers = [each for each in seen.values() if "device" in each]
    assert {(each["task CPUs"], each["task NUMA nodes"]) for each in containers} == {("0-7", "0-1")}
    assert seen["guaranteed/exclusive"]["cpu.max"] == "100000 100000"


@pytest.mark.exhaustive("vm:twin")
def test_daemon_reload_by_pinfold_keeps_the_oom_group(everything: Seen) -> None:
    seen = step(everything, "twin_pinfold")
    assert "reload systemd" in seen["output"]["purge"]["said"]
    assert {each["memory.oom.group"] for each in seen["purge"].values() if "device" in each} == {"1"}


@pytest.mark.exhaustive("vm:twin")
def test_release_without_an_agent_leaves_no_pod_to_restart(everything: Seen) -> None:
    assert "warning" not in step(everything, "twin_pinfold")["output"]["release"]["said"]


@pytest.mark.exhaustive("vm:twin")
def test_no_drop_in_outlives_its_container(everything: Seen) -> None:
    assert step(everything, "twin_pinfold")["orphans"] == []


def test_agent_logs_no_traceback(everything: Seen) -> None:
    assert "admitted pod=default/db-node" in everything["logs"]
    assert "Traceback" not in everything["logs"]


@pytest.mark.exhaustive("vm:twin")
def test_oom_killer_spares_the_pod_of_the_chart(everything: Seen) -> None:
    assert step(everything, "daemonset")["oom_score_adj"] == -997


@pytest.mark.exhaustive("slices")
def test_systemd_does_not_revert_a_shared_pool_that_was_written_directly(everything: Seen) -> None:
    seen = step(everything, "slices")
    first, _ = seen["events"]["restart"]
    assert seen["loaded"].replace(" ", ",") != first["half"], "systemd was called for a neighbor"
    assert (seen["first"]["cpus"], seen["problems"]) == (first["visitor"], [])
    for event, (before, after) in seen["events"].items():
        assert after == before, event


@pytest.mark.exhaustive("ways-out")
class TestWaysOut:
    @pytest.fixture
    def offline(self, everything: Seen) -> Seen:
        return step(step(everything, "ways_out"), "release_without_agent")

    def test_threads_follow_resizes_and_a_release_without_an_agent(self, everything: Seen) -> None:
        assert step(step(everything, "ways_out"), "resize_program") == {
            "3": ["4-6", "4", "6"],
            "4": ["4-7", "4", "6"],
            "2": ["4-5", "4", "4-5"],
            "regrown": ["4-7", "4", "4-7"],
            "warnings": 1,
            "released": ["0-7", "4", "0-7"],
        }

    def test_resize_after_a_release_confines_no_container(self, offline) -> None:
        assert (offline["pinned"]["main"]["cpus"], offline["pinned"]["side"]["mems"]) == ("2", "0")
        assert (offline["command"]["code"], "warning" in offline["command"]["said"]) == (0, False)
        assert {(each["cpus"], each["mems"]) for each in offline["resized"].values()} == {("0-7", "0-1")}

    def test_release_keeps_the_quota_that_the_kubelet_has_raised(self, offline) -> None:
        quotas = {name: each["quota"] for name, each in offline["released"].items()}
        assert (quotas, offline["pod quota"]) == (
            {"main": "300000", "side": "30000"},
            "330000 100000",
        )

    def test_release_names_only_the_pod_whose_device_an_update_would_revoke(self, everything: Seen) -> None:
        seen = step(everything, "ways_out")["release_with_agent"]
        (warning,) = seen["response"]["warnings"]
        assert warning.endswith("revoke devices from hooks; restart these pods before you resize them: default/gpu")
        assert (seen["device"], seen["response"]["failed"]) == ("opens", {})
        assert {(each["cpus"], each["mems"]) for each in seen["released"].values()} == {("0-7", "0-1")}

    def test_rollback_does_not_confine_a_container_to_the_numa_node_that_it_has_outgrown(
        self, everything: Seen
    ) -> None:
        seen = step(everything, "ways_out")["roll_back"]
        assert (seen["command"]["code"], seen["before"]["gpu"]["mems"]) == (0, "0-1")
        assert seen["exported"] == seen["before"]
        assert seen["updated"]["gpu"] == seen["before"]["gpu"]


@pytest.mark.exhaustive("real-pages")
class TestRealPages:
    @pytest.fixture
    def pinned(self, everything: Seen) -> Seen:
        return step(everything, "memory_with_pinfold")

    @pytest.fixture
    def plain(self, everything: Seen) -> Seen:
        return step(everything, "memory_without_pinfold")

    @pytest.mark.parametrize(("event", "db_mib"), [("resize", 1000), ("repair", 500)])
    def test_container_and_its_neighbor_use_their_limits(self, pinned, plain, event: str, db_mib: int) -> None:
        assert (pinned["first nodes"], pinned["marks"]["near"]) == (["0"] * 3, "MemoryShortened")
        for seen in (plain, pinned):
            assert seen["kills"] == 0
            for name, mib in (("db", db_mib), ("near", 200)):
                assert seen[event][name]["events"]["oom_kill"] == "0"
                assert sum(seen[event][name]["mib"]) >= mib - 2 * PROGRAM_MIB

    @pytest.mark.parametrize(
        ("event", "cause"), [("unplaced", "extra"), ("resize and restart", "app"), ("resize beyond a NUMA node", "app")]
    )
    def test_pod_that_is_not_confined_gets_nothing_killed(self, pinned, event: str, cause: str) -> None:
        assert (pinned["neighbors"]["first nodes"], pinned["neighbors"]["kills"]) == (["0", "1"], 0)
        seen = pinned["neighbors"][event]
        assert seen["other"]["mib"][1] > 250, "the other pod took too little of node 1"
        assert sum(seen["cache"]["mib"]) >= CACHE_MIB - 3 * PROGRAM_MIB
        assert seen["cache"]["mib"][0] > 0, "node 1 was not full"
        assert f"because of pod default/{cause}" in seen["mark"]

    def test_container_is_not_confined_to_a_full_numa_node(self, pinned) -> None:
        assert (pinned["decrease"]["mems"], pinned["decrease"]["events"]["oom_kill"]) == ("0-1", "0")

    def test_hugetlb_limits_survive_a_resize_only_with_pinfold(self, pinned, plain) -> None:
        assert (plain["hugetlb limits"], plain["hugepages after a resize"].keys()) == (["0", "0"], {"exit"})
        assert pinned["hugetlb limits"] == [str(HUGE_MIB << 20)] * 2
        assert pinned["hugepages"]["mib"] == pinned["hugepages after a resize"]["mib"] == [HUGE_MIB, 0]

    def test_hugepages_that_another_program_uses_are_reported_for_a_pod_of_the_kubelet(self, pinned) -> None:
        assert "NUMA node 0 cannot provide 16 MiB of the hugepages-2Mi" in pinned["hugepages in use"]

    def test_container_follows_its_hugepages_to_another_numa_node(self, pinned) -> None:
        assert pinned["hugepages after a repair"]["mib"] == [0, HUGE_MIB]

    def test_pin_does_not_move_a_service_to_a_numa_node_that_cannot_hold_it(self, pinned) -> None:
        seen = pinned["pins"]
        assert [seen[name]["code"] for name in ("hugepages", "first", "move")] == [1, 0, 1]
        assert "more of hugepages-2Mi" in seen["hugepages"]["said"]
        assert "NUMA node 0 cannot hold store.service" in seen["move"]["said"]
        assert seen["move"]["mems"] == "1"

    def test_full_numa_node_is_reported_before_it_kills_and_named_afterwards(self, pinned) -> None:
        seen = pinned["pins"]
        assert "default/store" in seen["warning"]
        assert seen["page"]
        assert seen["metrics"]
        assert (seen["ready"], seen["growth"], pinned["oom_score_adj"]) == (True, {"exit": -9}, ["-999"] * 2)
        assert "below its limit, so NUMA node 1" in seen["kill"]
