"""Tests of memory limits that are postponed until usage falls, and of the write order during a resize."""

from hypothesis import given
from hypothesis import strategies as st

from pinfold.enforcement.rules.intents import CgroupOptions, Intents
from pinfold.enforcement.rules.write_plan import Pin, hold_back, limits_to_check, pins_of
from pinfold.model.cgroup_names import CgroupKey, ContainerCgroup, PodCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Observed, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import Pod
from pinfold.model.state import CPUState, Grants
from tests.harness.nodes import named
from tests.harness.pods import app

ALL = CPUSet.parse("0-3")
POD = PodCgroup("p")


def observed_limits(quota_us: int, memory_bytes: int) -> Observed:
    return Observed(ALL, ALL, 0, quota_us, 0, None, memory_bytes)


def two_container_pod(a: tuple[int, int], b: tuple[int, int]) -> Pod:
    """Return a pod of two containers, with limits given as (millicores, MiB)."""
    sizes = {name: f"cpu={cpu}m memory={mib}Mi" for name, (cpu, mib) in {"a": a, "b": b}.items()}
    return named("p", *(app(size, size, name=name) for name, size in sizes.items()))


def observed_cgroups(of: Pod) -> dict[CgroupKey, Observed]:
    """Return the observed cgroup settings of a pod whose sizes are applied."""
    intents = Intents(Grants(CPUState(ALL)), {"p": of}, CgroupOptions(frozenset({"p"})))
    keys: list[CgroupKey] = [POD, ContainerCgroup("p", "a"), ContainerCgroup("p", "b")]
    return {key: _after_write(observed_limits(NO_LIMIT, NO_LIMIT), intents.of(key).settings) for key in keys}


def _after_write(before: Observed, settings: Settings) -> Observed:
    return Observed(
        settings.cpus or before.cpus,
        settings.cpus or before.effective,
        before.mems,
        before.quota_us if settings.quota_us is None else settings.quota_us,
        before.shares if settings.shares is None else settings.shares,
        None,
        before.memory_bytes if settings.memory_bytes is None else settings.memory_bytes,
    )


def plan_for(after: Pod, observed: dict[CgroupKey, Observed]) -> tuple[Pin, ...]:
    return pins_of(Intents(Grants(CPUState(ALL)), {"p": after}, CgroupOptions(frozenset({"p"}))), observed).pins


limits = st.tuples(st.integers(1, 40).map(lambda n: 100 * n), st.integers(4, 64))


@given(limits, limits, limits, limits)
def test_containers_never_exceed_pod_limit_during_resize(
    a: tuple[int, int], b: tuple[int, int], after_a: tuple[int, int], after_b: tuple[int, int]
) -> None:
    observed = observed_cgroups(two_container_pod(a, b))
    after = two_container_pod(after_a, after_b)
    for pin in plan_for(after, observed):
        observed[pin.key] = _after_write(observed[pin.key], pin.settings)
        whole = observed[POD]
        parts = [observed[key] for key in observed if key != POD]
        assert sum(part.quota_us or 0 for part in parts) <= (whole.quota_us or 0)
        assert sum(part.memory_bytes or 0 for part in parts) <= (whole.memory_bytes or 0)
    assert observed == observed_cgroups(after)


def test_resize_is_postponed_while_memory_usage_exceeds_new_limit() -> None:
    observed = observed_cgroups(two_container_pod((500, 64), (500, 64)))
    plan = pins_of(
        Intents(
            Grants(CPUState(CPUSet.parse("0-2"))),
            {"p": two_container_pod((200, 16), (700, 64))},
            CgroupOptions(frozenset({"p"})),
        ),
        observed,
    )
    checked = limits_to_check(plan, {"p"})
    assert checked == {ContainerCgroup("p", "a"): 16 << 20, POD: 80 << 20}
    kept, held = hold_back(plan, checked, {ContainerCgroup("p", "a"): 20 << 20, POD: 30 << 20})
    assert [str(each) for each in held] == [
        (
            'cannot decrease memory limits: attempting to set container "a" memory limit (16777216) '
            "below current usage (20971520)"
        )
    ]
    assert {pin.key for pin in kept.pins} == {*observed}, "CPU sets move all the same"
    assert all(pin.settings == Settings(cpus=CPUSet.parse("0-2")) for pin in kept.pins)


def test_postponed_resize_message_reports_pod_memory_limit_and_usage() -> None:
    observed = observed_cgroups(two_container_pod((500, 64), (500, 64)))
    plan = pins_of(
        Intents(Grants(CPUState(ALL)), {"p": two_container_pod((500, 32), (500, 32))}, CgroupOptions(frozenset({"p"}))),
        observed,
    )
    _, held = hold_back(plan, limits_to_check(plan, {"p"}), {POD: 70 << 20})
    assert [str(each) for each in held] == [
        "cannot decrease memory limits: attempting to set pod memory limit (67108864) below current usage (73400320)"
    ]


def test_memory_limit_applies_immediately_unless_usage_exceeds_it() -> None:
    observed = observed_cgroups(two_container_pod((500, 64), (500, 64)))
    plan = pins_of(
        Intents(Grants(CPUState(ALL)), {"p": two_container_pod((500, 32), (500, 96))}, CgroupOptions(frozenset({"p"}))),
        observed,
    )
    assert limits_to_check(plan, ()) == {}
    kept, held = hold_back(plan, limits_to_check(plan, {"p"}), {})
    assert (kept, held) == (plan, ())
