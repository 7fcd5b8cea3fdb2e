"""Tests of the cgroup writes and their order, checked against a strict model of the kernel's rules."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.intents import CgroupOptions, Intents, intent
from pinfold.enforcement.rules.write_plan import Pin, PinPlan, PinStep, pins, pins_of
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup, QOSCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import QOSClass
from pinfold.model.state import CPUState, Grants, MemoryBlock, MemoryState
from tests.harness.pods import app, guaranteed, pod

ALL = CPUSet.parse("0-7")
OURS = CgroupOptions(owned=frozenset({"u1"}))
THEIRS = CgroupOptions()


def make_grants(default: str, pod_entries: Mapping[str, str] | None = None, **entries: str) -> Grants:
    """Build grants from keywords of the form <uid>_<container>, such as u_db="1-2"."""
    held: dict[str, dict[str, CPUSet]] = {}
    for name, cpus in entries.items():
        uid, container = name.split("_")
        held.setdefault(uid, {})[container] = CPUSet.parse(cpus)
    return Grants(
        CPUState(CPUSet.parse(default), held, {uid: CPUSet.parse(c) for uid, c in (pod_entries or {}).items()})
    )


def key_of(name: str) -> CgroupKey:
    """Parse a cgroup key: "u" is a pod, "u_db" a container, and "burstable" a QoS cgroup."""
    if name == "burstable":
        return QOSCgroup(QOSClass.BURSTABLE)
    uid, _, container = name.partition("_")
    return ContainerCgroup(uid, container) if container else PodCgroup(uid)


def observed_cgroups(**sets: str) -> dict[CgroupKey, Observed]:
    """Build observed cgroups from keywords: "1-2" is configured and effective, and "-:0-7" is only effective."""
    found: dict[CgroupKey, Observed] = {}
    for name, text in sets.items():
        configured, colon, effective = text.partition(":")
        cpus = CPUSet.parse(configured.strip("-") if colon else configured)
        found[key_of(name)] = Observed(cpus, CPUSet.parse(effective) if colon else cpus)
    return found


def format_writes(plan: PinPlan) -> list[str]:
    """Format each write like "shrink u_db 1-2"."""
    names = []
    for pin in plan.pins:
        match pin.key:
            case ContainerCgroup(pod=uid, container=container):
                name = f"{uid}_{container}"
            case PodCgroup(uid):
                name = uid
            case QOSCgroup(qos):
                name = qos.lower()
        names.append(f"{pin.step.name.lower()} {name} {pin.settings.cpus}")
    return names


def test_shared_cpusets_shrink_before_exclusive_cpuset_is_applied() -> None:
    plan = pins(make_grants("0,3-7", u_db="1-2"), {}, observed_cgroups(s_web="0-7", t_web="0-7", u_db="0-7"), THEIRS)
    assert format_writes(plan) == ["shrink s_web 0,3-7", "shrink t_web 0,3-7", "shrink u_db 1-2"]
    assert plan.exclusive == CPUSet.parse("1-2")


def test_new_container_is_pinned_after_other_containers_vacate_its_cpus() -> None:
    plan = pins(make_grants("0,3-7", u_db="1-2"), {}, observed_cgroups(u_db="0", s_web="0-7"), THEIRS)
    assert format_writes(plan) == ["shrink s_web 0,3-7", "grant u_db 1-2"]


def test_shared_cpusets_are_widened_after_exclusive_cpusets_are_applied() -> None:
    observed = observed_cgroups(s_web="0,3", u_db="1-2", v_db="4-6")
    plan = pins(make_grants("0,2-3,7", u_db="1", v_db="4-6"), {}, observed, THEIRS)
    assert format_writes(plan) == ["shrink u_db 1", "widen s_web 0,2-3,7"]


def test_shared_pool_grows_when_pinned_pod_is_removed() -> None:
    assert format_writes(pins(make_grants("0-7"), {}, observed_cgroups(s_web="0-3,5-7"), THEIRS)) == ["widen s_web 0-7"]


def test_shared_cpuset_drops_old_cpus_before_adding_new_cpus() -> None:
    plan = pins(make_grants("0,3", u_db="1-2"), {}, observed_cgroups(s_web="0-2", u_db="1-2"), THEIRS)
    assert format_writes(plan) == ["shrink s_web 0", "widen s_web 0,3"]


def test_shared_cpuset_moves_to_disjoint_cpus_in_one_write() -> None:
    plan = pins(make_grants("4-7", u_db="0-3"), {}, observed_cgroups(s_web="0-3", u_db="4"), THEIRS)
    assert format_writes(plan) == ["shrink s_web 4-7", "grant u_db 0-3"]


def test_parent_cpusets_shrink_after_children_and_grow_before_children() -> None:
    shrink = pins(
        make_grants("0", u_db="1-7"),
        {},
        observed_cgroups(burstable="0-7", s="0-7", s_web="0-7", u="0-7", u_db="0"),
        THEIRS,
    )
    assert format_writes(shrink) == ["shrink s_web 0", "shrink s 0", "shrink burstable 0", "grant u_db 1-7"]
    observed = observed_cgroups(burstable="0", s="0", s_web="0", u="0", u_db="0")
    assert format_writes(pins(make_grants("0-5", u_db="6-7"), {}, observed, THEIRS)) == [
        "grant u 0,6-7",
        "grant u_db 6-7",
        "widen u 0-7",
        "widen burstable 0-5",
        "widen s 0-5",
        "widen s_web 0-5",
    ]


def test_nothing_is_written_when_settings_already_match() -> None:
    observed = observed_cgroups(burstable="0,3", s_web="0,3", u="0-3", u_db="1-2")
    assert pins(make_grants("0,3", u_db="1-2"), {}, observed, THEIRS).pins == ()


@pytest.mark.parametrize(
    ("configured", "writes"),
    [
        pytest.param("-:0,3", ["shrink s_web 0,3"], id="inherited sets are made explicit"),
        pytest.param("0-7:0,3", ["shrink s_web 0,3"], id="a cpuset wider than its parent is narrowed"),
        pytest.param("0,3:0-7", ["widen s_web 0,3"], id="configured but not effective is rewritten"),
    ],
)
def test_cpuset_is_rewritten_if_configured_or_effective_value_differs(configured: str, writes: list[str]) -> None:
    assert format_writes(pins(make_grants("0,3", u_db="1-2"), {}, observed_cgroups(s_web=configured), THEIRS)) == writes


def test_containers_are_reported_as_starved_when_shared_pool_is_empty() -> None:
    plan = pins(make_grants("", u_db="0-7"), {}, observed_cgroups(s_web="0-7", u_db="0-7"), THEIRS)
    assert plan.pins == ()
    assert plan.starved == (ContainerCgroup("s", "web"),)


def test_caching_desired_settings_does_not_change_planned_writes() -> None:
    kept = Intents(make_grants("0,3", u_db="1-2"), {}, THEIRS)
    for observed in (
        observed_cgroups(s_web="0-7", u_db="0"),
        observed_cgroups(s_web="0,3", u_db="1-2"),
        observed_cgroups(t_web="0-7"),
    ):
        assert pins_of(kept, observed) == pins(make_grants("0,3", u_db="1-2"), {}, observed, THEIRS)


def test_none_cpu_policy_writes_no_cpusets() -> None:
    assert pins(Grants(), {}, observed_cgroups(s_web="0-7"), THEIRS) == PinPlan()


def test_restarted_container_is_pinned_again() -> None:
    held = make_grants("0,3", u_db="1-2")
    new_instance = observed_cgroups(u_db="-:0-3")
    assert format_writes(pins(held, {}, new_instance, THEIRS)) == ["shrink u_db 1-2"]


def test_quota_decreases_are_written_before_increases() -> None:
    one = pod(guaranteed("2", name="db"), app("cpu=1", "cpu=1 memory=1Gi", "side"))
    held = make_grants("0,3", u1_db="1-2")
    cpus = {"u1": "0-3", "u1_db": "1-2", "u1_side": "0,3"}
    quotas = {"u1": 300_000, "u1_db": 200_000, "u1_side": NO_LIMIT}
    observed = {
        key: replace(found, quota_us=quotas[name])
        for name, (key, found) in zip(cpus, observed_cgroups(**cpus).items(), strict=True)
    }
    plan = pins(held, {"u1": one}, observed, OURS)
    assert [(pin.step, str(pin.key), pin.settings.quota_us) for pin in plan.pins] == [
        (PinStep.SHRINK, "pod u1 container side", 100_000),
        (PinStep.GRANT, "pod u1", NO_LIMIT),
        (PinStep.GRANT, "pod u1 container db", NO_LIMIT),
    ]


def test_only_differing_settings_are_written() -> None:
    one = pod(app("cpu=1 memory=1Gi", "cpu=1 memory=1Gi", "web"))
    right = Observed(ALL, ALL, 1, 100_000, 1024, None, 1 << 30)
    key = ContainerCgroup("u1", "web")
    assert pins(make_grants("0-7"), {"u1": one}, {key: right}, OURS).pins == ()
    (pin,) = pins(make_grants("0-7"), {"u1": one}, {key: replace(right, memory_bytes=NO_LIMIT)}, OURS).pins
    assert (pin.settings.cpus, pin.settings.shares, pin.settings.memory_bytes) == (None, None, 1 << 30)
    on_v2 = replace(right, shares=None, weight=39)
    assert pins(make_grants("0-7"), {"u1": one}, {key: on_v2}, OURS).pins == ()


def test_missing_cgroup_file_is_not_written() -> None:
    one = pod(app("cpu=1 memory=1Gi", "cpu=1 memory=1Gi", "web"))
    assert pins(make_grants("0-7"), {"u1": one}, {ContainerCgroup("u1", "web"): Observed(ALL, ALL)}, OURS).pins == ()


def test_cpuset_mems_is_written_in_exclusive_pinning_step() -> None:
    memory = MemoryState(entries={"u": {"db": (MemoryBlock("memory", 1, 0b10),)}})
    held = Grants(make_grants("0,3", u_db="1-2").cpu, memory)
    (pin,) = pins(held, {}, observed_cgroups(u_db="1-2"), THEIRS).pins
    assert (pin.step, pin.settings.mems, pin.settings.cpus) == (PinStep.GRANT, 0b10, None)


@dataclass
class StrictKernel:
    """A model of cgroup v1's cpuset rules: children stay within their parents, and no cpuset is empty."""

    sets: dict[CgroupKey, CPUSet]
    parents: Mapping[CgroupKey, CgroupKey]

    def write(self, pin: Pin) -> None:
        cpus = pin.settings.cpus
        assert cpus is not None
        assert cpus, "an empty set was written"
        parent = self.parents.get(pin.key)
        assert parent is None or cpus <= self.sets[parent], f"EACCES: {pin}"
        inside = [key for key, above in self.parents.items() if above == pin.key]
        assert all(self.sets[key] <= cpus for key in inside), f"EBUSY: {pin}"
        self.sets[pin.key] = cpus


@dataclass(frozen=True)
class Change:
    """The grants of the same pods before and after a change. An allocation may be added, removed or resized, but not moved."""

    before: Grants
    after: Grants
    shared_pods: int


@st.composite
def changes(draw: st.DrawFn) -> Change:
    uids = [f"e{number}" for number in range(draw(st.integers(0, 4)))]
    owners = [draw(st.sampled_from(["", *uids])) for _ in range(8)]
    owners[0] = ""  # the shared pool is never empty
    after = list(owners)
    for cpu in range(1, 8):
        if draw(st.booleans()):
            after[cpu] = draw(st.sampled_from(["", *uids]))
    for uid in uids:  # an allocation never moves entirely
        kept = [cpu for cpu in range(8) if owners[cpu] == after[cpu] == uid]
        if not kept and uid in owners and uid in after:
            after = ["" if owner == uid else owner for owner in after]
    return Change(_grants_from_cpu_owners(owners), _grants_from_cpu_owners(after), draw(st.integers(0, 3)))


def _grants_from_cpu_owners(owners: list[str]) -> Grants:
    entries: dict[str, dict[str, CPUSet]] = {}
    for uid in {owner for owner in owners if owner}:
        entries[uid] = {"db": CPUSet.of(cpu for cpu, owner in enumerate(owners) if owner == uid)}
    return Grants(CPUState(CPUSet.of(cpu for cpu, owner in enumerate(owners) if not owner), entries))


def _build_cgroup_tree(change: Change) -> Mapping[CgroupKey, CgroupKey]:
    """Build the cgroup tree: Guaranteed pods with one exclusive and one shared container, and Burstable pods."""
    parents: dict[CgroupKey, CgroupKey] = {}
    for uid in ("e0", "e1", "e2", "e3"):
        parents |= {ContainerCgroup(uid, name): PodCgroup(uid) for name in ("db", "helper")}
    for number in range(change.shared_pods):
        parents |= {ContainerCgroup(f"s{number}", "web"): PodCgroup(f"s{number}")}
        parents |= {PodCgroup(f"s{number}"): QOSCgroup(QOSClass.BURSTABLE)}
    return parents


@pytest.mark.parametrize(
    ("before", "after"),
    [
        pytest.param("4-7", make_grants("0-3", {"next": "4-7"}), id="to the shared pool"),
        pytest.param("0-3", make_grants("0-3", {"u": "4-7"}, u_db="4-5", u_log="6-7"), id="to a pod-level allocation"),
        pytest.param("0,4", make_grants("0-3", {"u": "4-7"}, u_db="4-5"), id="one container to the pod's new CPUs"),
    ],
)
def test_containers_leave_the_former_cpus_of_their_pod_in_an_order_that_is_valid_for_cgroup_v1(before, after) -> None:
    observed = observed_cgroups(u=before, u_db=before, u_log=before)
    parents = {key_of(name): key_of("u") for name in ("u_db", "u_log")}
    kernel = StrictKernel({key: seen.cpus for key, seen in observed.items()}, parents)
    for pin in pins(after, {}, observed, THEIRS).pins:
        kernel.write(pin)
    assert kernel.sets == {key: intent(key, after, {}, THEIRS).settings.cpus for key in observed}


@given(changes())
def test_write_order_is_always_valid_for_cgroup_v1(change: Change) -> None:
    parents = _build_cgroup_tree(change)
    keys = {*parents, *parents.values()}
    sets = {key: intent(key, change.before, {}, THEIRS).settings.cpus or ALL for key in keys}
    kernel = StrictKernel(sets, parents)
    plan = pins(change.after, {}, {key: Observed(cpus, cpus) for key, cpus in sets.items()}, THEIRS)
    owned = {
        key.pod: change.after.cpu.entries.get(key.pod, {}).get("db", CPUSet())
        for key in keys
        if isinstance(key, ContainerCgroup)
    }
    for pin in plan.pins:
        assert pin.held == kernel.sets[pin.key]
        given = (pin.settings.cpus or CPUSet()) - pin.held
        if isinstance(pin.key, ContainerCgroup):
            others = union(
                cpus for key, cpus in kernel.sets.items() if isinstance(key, ContainerCgroup) and key != pin.key
            )
            foreign = union(cpus for uid, cpus in owned.items() if uid != pin.key.pod)
            assert not given & pin.own & others, "given while another container still has it"
            assert not given & foreign, "widened onto CPUs of another pod"
        kernel.write(pin)
    observed = {key: Observed(cpus, cpus) for key, cpus in kernel.sets.items()}
    assert pins(change.after, {}, observed, THEIRS).pins == ()
    assert list(plan.pins) == sorted(plan.pins, key=lambda pin: pin.step)


@pytest.mark.parametrize("pod_cpus", [None, "4-7"], ids=["container", "pod-level"])
def test_container_that_is_moved_has_all_its_cpus_after_each_write(pod_cpus) -> None:
    """The agent can be killed between any two writes."""
    after = make_grants("0-3", {"u": pod_cpus} if pod_cpus else None, u_db="4-7")
    observed = observed_cgroups(u="2-5" if pod_cpus else "0-7", u_db="2-5")
    kernel = StrictKernel({key: seen.cpus for key, seen in observed.items()}, {key_of("u_db"): key_of("u")})
    for pin in pins(after, {}, observed, THEIRS).pins:
        kernel.write(pin)
        assert len(kernel.sets[key_of("u_db")]) == 4
    assert kernel.sets == {key: intent(key, after, {}, THEIRS).settings.cpus for key in observed}
