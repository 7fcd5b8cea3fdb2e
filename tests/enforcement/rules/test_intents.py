"""Tests of the desired cgroup settings, with one case for each rule of agent/pinfold/enforcement/rules/intents.py."""

from dataclasses import replace

import pytest

from pinfold.enforcement.rules.intents import CgroupOptions, Intent, Intents, intent
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup, QOSCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod, QOSClass
from pinfold.model.state import CPUState, Grants, MemoryBlock, MemoryState
from tests.harness.pods import app, guaranteed, init, pod, sidecar, sized

GIB = 1 << 30
OURS = CgroupOptions(owned=frozenset({"u1"}))


def grants(default: str, pod_cpus: str | None = None, **entries: str) -> Grants:
    cpu = CPUState(
        CPUSet.parse(default),
        {"u1": {name: CPUSet.parse(cpus) for name, cpus in entries.items()}} if entries else {},
        {"u1": CPUSet.parse(pod_cpus)} if pod_cpus else {},
    )
    return Grants(cpu)


def desired_settings(name: str, held: Grants, one: Pod | None, rules: CgroupOptions = OURS) -> Intent:
    key = PodCgroup("u1") if name == "pod" else ContainerCgroup("u1", name)
    return intent(key, held, {one.uid: one} if one else {}, rules)


def desired_cpus(name: str, held: Grants, one: Pod | None, rules: CgroupOptions = OURS) -> str:
    cpus = desired_settings(name, held, one, rules).settings.cpus
    return "-" if cpus is None else str(cpus)


def test_manifest_pod_gets_cpuset_quota_shares_and_memory_limit() -> None:
    one = pod(app("cpu=250m memory=1Gi", "cpu=500m memory=1Gi", "web"))
    assert desired_settings("web", grants("0-3"), one) == Intent(
        Settings(CPUSet.parse("0-3"), quota_us=50_000, shares=256, memory_bytes=GIB)
    )
    assert desired_settings("pod", grants("0-3"), one).settings == Settings(
        CPUSet.parse("0-3"), quota_us=50_000, shares=256, memory_bytes=GIB
    )


def test_container_without_limits_gets_unlimited_cgroup() -> None:
    one = pod(app(name="web"))
    assert desired_settings("web", grants("0-3"), one).settings == Settings(
        CPUSet.parse("0-3"), quota_us=NO_LIMIT, shares=2, memory_bytes=NO_LIMIT
    )


def test_memory_limit_is_rounded_down_to_whole_pages() -> None:
    one = pod(app("", "memory=1000001", "web"))
    assert desired_settings("web", grants("0"), one).settings.memory_bytes == 244 * 4096


def limited(name: str, limits: str, kind=app):
    return kind(limits, limits, name)


@pytest.mark.parametrize(
    ("one", "expected"),
    [
        pytest.param(pod(limited("a", "memory=1Gi hugepages-2Mi=4Gi")), {"pod": 5, "a": 5}, id="one size"),
        pytest.param(
            pod(limited("a", "memory=1Gi hugepages-2Mi=2Gi hugepages-1Gi=4Gi"), limited("b", "memory=1Gi")),
            {"pod": 8, "a": 7, "b": 1},
            id="two sizes, and a container without any",
        ),
        pytest.param(
            pod(limited("i", "memory=1Gi hugepages-2Mi=4Gi", init), limited("a", "memory=1Gi hugepages-2Mi=2Gi")),
            {"pod": 5, "i": 5, "a": 3},
            id="an init container",
        ),
        pytest.param(
            pod(
                limited("a", "memory=1Gi hugepages-2Mi=1Gi"),
                limited("b", "memory=1Gi"),
                app(name="c"),
                resources=sized("memory=4Gi hugepages-2Mi=2Gi", "memory=4Gi hugepages-2Mi=2Gi"),
            ),
            {"pod": 6, "a": 2, "b": 3, "c": None},
            id="pod-level hugepages",
        ),
        pytest.param(pod(limited("a", "cpu=1 hugepages-2Mi=4Gi")), {"pod": None, "a": None}, id="no memory limit"),
    ],
)
def test_memory_limit_includes_the_hugepages_where_the_kernel_charges_them(
    one: Pod, expected: dict[str, int | None]
) -> None:
    charged = replace(OURS, hugepages_are_memory=True)
    for name, gibibytes in expected.items():
        limit = desired_settings(name, grants("0-3"), one, charged).settings.memory_bytes
        assert limit == (NO_LIMIT if gibibytes is None else gibibytes * GIB)
        of_kubelet = desired_settings(name, grants("0-3"), one, replace(charged, owned=frozenset()))
        assert of_kubelet.settings.memory_bytes is None


def test_memory_limit_excludes_the_hugepages_elsewhere() -> None:
    one = pod(limited("a", "memory=1Gi hugepages-2Mi=4Gi"))
    assert [desired_settings(name, grants("0-3"), one).settings.memory_bytes for name in ("pod", "a")] == [GIB, GIB]


def test_exclusive_container_has_no_cfs_quota_but_keeps_memory_limit() -> None:
    one = pod(guaranteed("2", name="db"))
    assert desired_settings("db", grants("0,3", db="1-2"), one) == Intent(
        Settings(CPUSet.parse("1-2"), quota_us=NO_LIMIT, shares=2048, memory_bytes=GIB), own=CPUSet.parse("1-2")
    )
    assert desired_settings("pod", grants("0,3", db="1-2"), one) == Intent(
        Settings(CPUSet.parse("0-3"), quota_us=NO_LIMIT, shares=2048, memory_bytes=GIB), own=CPUSet.parse("1-2")
    )


def test_cfs_quota_is_set_when_limit_drops_below_exclusive_cpu_count() -> None:
    """The kubelet accepts the resize, but the container keeps its exclusive CPU for its lifetime."""
    held = grants("0,3", db="1-2")
    assert desired_settings("db", held, pod(guaranteed("500m", name="db"))).settings.quota_us == 50_000
    assert desired_settings("db", held, pod(guaranteed("1", name="db"))).settings.quota_us == 100_000
    assert desired_settings("db", held, pod(guaranteed("2", name="db"))).settings.quota_us == NO_LIMIT


def test_cpuset_mems_covers_numa_nodes_of_all_memory_blocks() -> None:
    blocks = (MemoryBlock("memory", GIB, 0b01), MemoryBlock("hugepages-2Mi", GIB, 0b10))
    held = Grants(grants("0,3", db="1-2").cpu, MemoryState(entries={"u1": {"db": blocks}}))
    one = pod(guaranteed("2", name="db"))
    assert desired_settings("db", held, one).settings.mems == 0b11
    assert desired_settings("pod", held, one).settings.mems is None


MIXED = pod(guaranteed("2", name="db"), app("cpu=500m memory=1Gi", "cpu=3 memory=1Gi", "side"))


def test_pod_quota_is_removed_when_a_container_has_exclusive_cpus() -> None:
    assert desired_settings("pod", grants("0,3", db="1-2"), MIXED).settings.quota_us == NO_LIMIT
    assert desired_settings("pod", grants("0-3"), MIXED).settings.quota_us == 500_000
    assert desired_settings("side", grants("0,3", db="1-2"), MIXED).settings.quota_us == 300_000


@pytest.mark.parametrize(
    ("level", "limit", "quotas", "pod_quota"),
    [
        pytest.param("4", "", [200_000, 200_000], 400_000, id="together they could exceed the rest"),
        pytest.param("4", "cpu=1", [100_000, 100_000], NO_LIMIT, id="their own limits add up to the rest"),
        pytest.param("2500m", "", [100_000, 100_000], NO_LIMIT, id="each has only its minimum"),
    ],
)
def test_pod_keeps_its_quota_only_if_nothing_else_holds_its_shared_containers(level, limit, quotas, pod_quota):
    shared = (app("cpu=0", limit, name) for name in "ab")
    whole = pod(guaranteed("2", name="db"), *shared, resources=sized(f"cpu={level}", f"cpu={level} memory=4Gi"))
    found = [
        desired_settings(name, grants("0,3-7", db="1-2"), whole).settings.quota_us for name in ("a", "b", "db", "pod")
    ]
    assert found == [*quotas, NO_LIMIT, pod_quota]


@pytest.mark.parametrize(
    ("level", "limit", "quota"),
    [
        pytest.param("4", "3", 200_000, id="the pod's limit minus its slices"),
        pytest.param("4", "1500m", 150_000, id="its own limit if that is lower"),
        pytest.param("4", "", 200_000, id="without a limit of its own"),
        pytest.param("3", "", 100_000, id="one CPU is left"),
        pytest.param("2300m", "300m", 30_000, id="its own limit is left"),
        pytest.param("2999m", "", 100_000, id="less than one CPU is left"),
        pytest.param("2", "", 100_000, id="nothing is left"),
        pytest.param("2", "300m", 30_000, id="nothing is left, so its own limit applies"),
    ],
)
def test_shared_container_gets_the_rest_of_the_pod_limit_unless_that_is_too_little(level, limit, quota):
    one = pod(
        guaranteed("2", name="db"),
        app("", f"cpu={limit}" if limit else "", "side"),
        resources=sized(f"cpu={level}", f"cpu={level} memory=4Gi"),
    )
    held = grants("0,3-7", db="1-2")
    assert desired_settings("side", held, one).settings.quota_us == quota
    assert desired_settings("pod", held, one).settings.quota_us == NO_LIMIT


def test_init_container_before_an_exclusive_sidecar_keeps_its_own_limit():
    one = pod(
        init("cpu=1001m memory=1Gi", "cpu=1001m memory=1Gi", "setup"),
        sidecar("cpu=1 memory=1Gi", "cpu=1 memory=1Gi", "log"),
        guaranteed("100m"),
    )
    assert desired_settings("setup", grants("0,2-7", log="1"), one, CgroupOptions()).settings.quota_us == 100_100


def test_pod_level_quota_stays_if_only_an_init_container_is_exclusive():
    setup = init("cpu=1 memory=1Gi", "cpu=1 memory=1Gi", "setup")
    one = pod(setup, app(name="a"), app(name="b"), resources=sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi"))
    held = grants("0,2-7", setup="1")
    quotas = [desired_settings(name, held, one, CgroupOptions()).settings.quota_us for name in ("pod", "setup", "a")]
    assert quotas == [400_000, NO_LIMIT, 400_000]


def test_init_container_keeps_the_quota_that_the_kubelet_gives_it() -> None:
    one = pod(
        init("", "cpu=4", "setup"),
        sidecar("cpu=1 memory=1Gi", "cpu=1 memory=1Gi", "log"),
        guaranteed("2", name="db"),
        app(name="side"),
        resources=sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi"),
    )
    held = grants("0,4-7", log="1", db="2-3")
    assert desired_settings("setup", held, one).settings.quota_us == 400_000
    assert desired_settings("side", held, one).settings.quota_us == 100_000


def test_strict_pod_quota_setting_keeps_pod_and_container_quotas() -> None:
    strict = CgroupOptions(owned=frozenset({"u1"}), strict_pod_quota=True)
    held = grants("0,3", db="1-2")
    assert desired_settings("pod", held, MIXED, strict).settings.quota_us == 500_000
    assert desired_settings("side", held, MIXED, strict).settings.quota_us == 300_000
    assert desired_settings("db", held, MIXED, strict).settings.quota_us == NO_LIMIT


POD_LEVEL = pod(
    guaranteed("2", name="db"),
    guaranteed("500m", name="a"),
    app(name="b"),
    resources=sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi"),
)
AT_POD_LEVEL = grants("0,5-7", pod_cpus="1-4", db="1-2", a="3-4", b="3-4")


def test_pod_scope_removes_pod_quota_and_keeps_shared_container_quotas() -> None:
    assert desired_settings("pod", AT_POD_LEVEL, POD_LEVEL) == Intent(
        Settings(CPUSet.parse("1-4"), quota_us=NO_LIMIT, shares=4096, memory_bytes=4 * GIB), own=CPUSet.parse("1-4")
    )
    assert desired_settings("db", AT_POD_LEVEL, POD_LEVEL).settings.quota_us == NO_LIMIT
    assert desired_settings("a", AT_POD_LEVEL, POD_LEVEL).settings.quota_us == 50_000
    assert desired_settings("b", AT_POD_LEVEL, POD_LEVEL).settings.quota_us == 400_000, (
        "without a limit of its own, that of the pod"
    )
    assert desired_cpus("a", AT_POD_LEVEL, POD_LEVEL) == "3-4"


def test_container_missing_from_spec_stays_within_pod_level_cpus() -> None:
    assert desired_cpus("debugger", grants("0,5-7", pod_cpus="1-4", db="1-2"), POD_LEVEL) == "3-4"
    assert desired_cpus("debugger", grants("0,5-7", pod_cpus="1-2", db="1-2"), POD_LEVEL) == "1-2"
    assert desired_cpus("debugger", grants("0-3"), POD_LEVEL) == "0-3"


def test_debug_container_uses_pod_shared_pool_and_pod_memory_nodes():
    held = replace(AT_POD_LEVEL, memory=MemoryState(pod_entries={"u1": (MemoryBlock("memory", GIB, 0b10),)}))
    assert desired_settings("debugger", held, POD_LEVEL).settings == Settings(CPUSet.parse("3-4"), 0b10)


def test_kubelet_pods_get_only_cpu_pinning_settings() -> None:
    theirs = CgroupOptions()
    held = grants("0,3", db="1-2")
    assert desired_settings("db", held, MIXED, theirs).settings == Settings(CPUSet.parse("1-2"), quota_us=NO_LIMIT)
    assert desired_settings("pod", held, MIXED, theirs).settings == Settings(CPUSet.parse("0-3"), quota_us=NO_LIMIT)
    assert desired_settings("side", held, MIXED, theirs).settings == Settings(CPUSet.parse("0,3"), quota_us=300_000)
    assert desired_settings("side", grants("0-3"), MIXED, theirs).settings == Settings(CPUSet.parse("0-3"))
    assert desired_settings("pod", grants("0-3"), MIXED, theirs).settings == Settings(CPUSet.parse("0-3"))


def test_pod_keeps_allocated_cpus_when_pod_spec_is_missing() -> None:
    held = grants("0,3", db="1-2")
    assert desired_settings("db", held, None) == Intent(Settings(CPUSet.parse("1-2")), own=CPUSet.parse("1-2"))
    assert desired_cpus("other", held, None) == "0,3"
    assert desired_cpus("pod", held, None) == "0-3"


def test_qos_cgroups_get_shared_pool_cpus() -> None:
    for qos in (QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
        assert intent(QOSCgroup(qos), grants("0,3", db="1-2"), {}, OURS) == Intent(Settings(CPUSet.parse("0,3")))


def test_desired_cpuset_is_never_empty() -> None:
    held = grants("", db="0-3")
    assert desired_cpus("web", held, None) == "-"
    assert intent(QOSCgroup(QOSClass.BURSTABLE), held, {}, OURS).settings.cpus is None
    assert desired_cpus("web", Grants(), pod(app(name="web"))) == "-"


def test_exclusive_cpus_include_container_and_pod_level_allocations() -> None:
    assert str(AT_POD_LEVEL.cpu.held) == "1-4"
    assert str(grants("0,3", db="1-2").cpu.held) == "1-2"


@pytest.mark.parametrize(
    ("shared", "platform", "pod_cpus", "qos"),
    [
        pytest.param("0-3", "0-1", "0-3", "0-3", id="the shared pool has the reserved CPUs too"),
        pytest.param("2-3", "0-1", "0-3", "0-3", id="strict-cpu-reservation"),
    ],
)
def test_openshift_platform_pod_runs_on_reserved_cpus(shared: str, platform: str, pod_cpus: str, qos: str) -> None:
    rules = CgroupOptions(reserved=CPUSet.parse("0-1"))
    mark = {"target.workload.openshift.io/management": '{"effect":"PreferredDuringScheduling"}'}
    one = replace(pod(app("management.workload.openshift.io/cores=100", name="dns")), annotations=mark)
    assert desired_cpus("dns", grants(shared), one, rules) == platform
    assert desired_cpus("pod", grants(shared), one, rules) == pod_cpus
    for pods, expected in (({"u1": one}, qos), ({"u1": replace(one, annotations={})}, shared)):
        found = intent(QOSCgroup(QOSClass.BURSTABLE), grants(shared), pods, rules)
        assert str(found.settings.cpus) == expected
    assert desired_cpus("dns", grants(shared), replace(one, annotations={}), rules) == shared
    elsewhere = replace(rules, partitions=frozenset({"other"}))
    assert [desired_cpus(each, grants(shared), one, elsewhere) for each in ("dns", "pod")] == [shared, shared]
    assert str(intent(QOSCgroup(QOSClass.BURSTABLE), grants(shared), {"u1": one}, elsewhere).settings.cpus) == shared


@pytest.mark.parametrize(
    ("held", "rules", "expected"),
    [
        pytest.param(grants("0-3"), CgroupOptions(), True, id="a shared pod"),
        pytest.param(grants("0,3", db="1-2"), CgroupOptions(), False, id="beside an exclusive container"),
        pytest.param(grants("0,3", "1-2", side="1-2"), CgroupOptions(), False, id="in a pod shared pool"),
        pytest.param(grants("0,3", db="1-2"), CgroupOptions(lift_quotas=False), False, id="only its pod has more CPUs"),
        pytest.param(
            replace(grants("0-3"), memory=MemoryState(entries={"u1": {"side": (MemoryBlock("memory", GIB, 0b10),)}})),
            CgroupOptions(),
            False,
            id="it has NUMA memory",
        ),
        pytest.param(grants("0-3"), OURS, False, id="pinfold sets its limits too"),
        pytest.param(grants(""), CgroupOptions(), False, id="no shared pool"),
    ],
)
def test_only_container_of_a_shared_pod_needs_nothing_but_the_pool(held, rules, expected):
    assert Intents(held, {"u1": MIXED}, rules).needs_only_shared_pool(ContainerCgroup("u1", "side")) is expected
