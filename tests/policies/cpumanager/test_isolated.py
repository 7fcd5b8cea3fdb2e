"""Tests of `node.isolatedCPUs: exclusive`: who gets isolated CPUs, and that they are never shared or mixed with others."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.checkpoints.repair.apply import plan_repair
from pinfold.checkpoints.repair.plan import Change
from pinfold.model.cpuset import CPUSet
from pinfold.model.pod import LOAD_BALANCING, PREFER_ISOLATED, ContainerKind, Pod
from pinfold.model.state import FirstGrant, Grants, PodRecord, ResizeState, Shortfall
from pinfold.occupancy.annotations.admission_inputs import (
    AdmissionInputs,
    decode_admission_inputs,
    encode_admission_inputs,
)
from pinfold.policies.allocation.scopes import admit
from pinfold.policies.available import available
from pinfold.policies.cpumanager.isolated import describe_missing_load_balancing
from pinfold.policies.grants import fresh, init_containers_ended
from pinfold.policies.managers import Managers, StartError, policy_in_force, start
from pinfold.policies.resize.pinned import resize_pinned
from pinfold.reconcile.adoption import EffectiveCpuset, RunningPod, adopt
from pinfold.topology.machine import RawCPU, discover
from tests.harness.nodes import admitted, cpus_of, named, node, outcome
from tests.harness.pods import guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE, Node, capacity, cpu, sizes

POLICIES = st.sampled_from(["none", "best-effort", "restricted", "single-numa-node"])
OPTIONS = st.sampled_from(
    [None, "full-pcpus-only", "distribute-cpus-across-numa", "distribute-cpus-across-cores", "strict-cpu-reservation"]
)


def managers_with_isolated_cpus(
    isolated: str = "4-7", reserved: str = "0", *, numa: int = 1, smt: int = 1, **config: Any
) -> Managers:
    """Return the managers of a node with eight CPUs."""
    topology = regular(8, sockets=numa, numa=numa, smt=smt)
    return node(topology, reserved, isolated_cpus=CPUSet.parse(isolated), feature_gates=EXCLUSIVE, **config)


def pod(name: str = "p", annotations: dict[str, str] | None = None, **counts: int) -> Pod:
    """Return a pod with these containers; names that begin with `init` or `side` determine their kind."""
    kinds = {"init": ContainerKind.INIT, "side": ContainerKind.SIDECAR}
    containers = (
        replace(guaranteed(str(count), name=each), kind=kinds.get(each[:4], ContainerKind.APP))
        for each, count in counts.items()
    )
    return replace(named(name, *containers), annotations=annotations or {})


def resizable_node(managers: Managers) -> Node:
    return Node(managers, capacity("cpu=100 memory=512Gi"))


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        pytest.param(pod(a=1), "p/a=4 shared=0-3", id="one CPU"),
        pytest.param(pod(a=2), "p/a=1-2 shared=0,3", id="several CPUs"),
        pytest.param(pod(a=4), "p/a=4-7 shared=0-3", id="nothing else fits"),
        pytest.param(pod(a=1, b=4), "p/a=1 p/b=4-7 shared=0,2-3", id="the preference yields so that the pod fits"),
        pytest.param(pod(init=1, a=2), "p/a=1-2 p/init=1 shared=0,3", id="an init container matches the app's kind"),
        pytest.param(pod(init=1, a=1), "p/a=4 p/init=4 shared=0-3", id="an isolated CPU is reused"),
        pytest.param(pod("p", {f"{PREFER_ISOLATED}/pod": "true"}, a=2), "p/a=4-5 shared=0-3", id="requested"),
        pytest.param(pod("p", {LOAD_BALANCING: "disable"}, a=2), "p/a=4-5 shared=0-3", id="CRI-O"),
        pytest.param(
            pod("p", {f"{LOAD_BALANCING}/b": "disable"}, a=2, b=2), "p/a=1-2 p/b=4-5 shared=0,3", id="by name"
        ),
        pytest.param(
            pod("p", {PREFER_ISOLATED: "true", f"{PREFER_ISOLATED}/container.a": "false"}, a=1),
            "p/a=1 shared=0,2-3",
            id="declined",
        ),
        pytest.param(pod("p", {PREFER_ISOLATED: "maybe"}, a=2), "p/a=1-2 shared=0,3", id="invalid value"),
    ],
)
def test_request_size_and_annotations_decide_use_of_isolated_cpus(wanted: Pod, expected: str) -> None:
    grants = admitted(managers_with_isolated_cpus(), wanted)
    assert sorted(cpus_of(grants).split()) == sorted(expected.split())


def test_rejection_reports_free_isolated_and_non_isolated_cpus() -> None:
    managers = managers_with_isolated_cpus()
    message = admit(managers, fresh(managers), pod(a=5)).message
    assert "requested=5, available=4" in message
    assert message.endswith("(node.isolatedCPUs: exclusive), and 3 ordinary and 4 isolated CPUs are free")
    assert not admit(managers, fresh(managers), pod("p", {PREFER_ISOLATED: "false"}, a=4)).admitted


def test_minimum_shared_pool_size_excludes_isolated_cpus() -> None:
    assert cpus_of(admitted(managers_with_isolated_cpus(min_shared_cpus=3), pod(a=2))) == "p/a=4-5 shared=0-3"


def test_topology_hints_count_isolated_cpus_separately() -> None:
    managers = managers_with_isolated_cpus("2-3,7", numa=2, topology_policy="single-numa-node")
    assert cpus_of(admitted(managers, pod(a=3))) == "p/a=4-6 shared=0-1"
    assert admit(managers, fresh(managers), pod(a=4)).reason == "TopologyAffinityError"
    assert available(managers, fresh(managers)) == {0: {"cpu": 2}, 1: {"cpu": 3}}


def test_pod_scope_aligns_isolated_and_non_isolated_cpus_together() -> None:
    managers = managers_with_isolated_cpus("7", numa=2, topology_policy="single-numa-node", topology_scope="pod")
    assert cpus_of(admitted(managers, pod(a=2, b=1))) == "p/a=4-5 p/b=7 shared=0-3,6"


def test_full_pcpus_only_skips_partly_isolated_core() -> None:
    managers = managers_with_isolated_cpus("2-3,7", "0,4", smt=2, cpu_options={"full-pcpus-only": "true"})
    grants = admitted(managers, pod("p", a=2), pod("q", a=2))
    assert cpus_of(grants) == "p/a=1,5 q/a=3,7 shared=0,4,6"
    assert not admit(managers, grants, pod("r", a=2)).admitted


def test_cpu_reservation_accounts_for_isolated_cpus() -> None:
    assert str(managers_with_isolated_cpus("0-3", "", reserved_cpu_millis=1000).cpu.reserved) == "4"
    assert cpus_of(admitted(managers_with_isolated_cpus("1-7"), pod(a=7))) == "p/a=1-7 shared=0"
    managers = managers_with_isolated_cpus("0,4-7")
    assert cpus_of(admitted(managers, pod(a=3))) == "p/a=4-6 shared=1-3"  # one CPU must stay shared
    with pytest.raises(StartError, match="no CPU is left for the shared pool"):
        managers_with_isolated_cpus("1-7", cpu_options={"strict-cpu-reservation": "true"})


def test_container_on_isolated_cpus_scales_up_only_onto_isolated_cpus() -> None:
    host, small = resizable_node(managers_with_isolated_cpus()), pod(app=1)
    host.want(small, pod("q", {PREFER_ISOLATED: "true"}, app=3))
    assert describe_missing_load_balancing(host.managers.cpu, host.state.grants.cpu, small) == ""
    host.want(sizes(small, cpu(2)))
    resize = host.record("p").resize
    assert (resize.state, resize.shortfall) == (ResizeState.DEFERRED, (Shortfall("cpu", 1000),))
    assert "3 ordinary and 0 isolated CPUs are free" in resize.message
    host.end("q")
    assert host.cpus("p") == "4-5"
    assert "container app has isolated CPUs 4-5" in describe_missing_load_balancing(
        host.managers.cpu, host.state.grants.cpu, small
    )
    host.want(sizes(small, cpu(5)))
    assert host.record("p").resize.state is ResizeState.INFEASIBLE


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_resize_of_isolated_cpuset_ignores_non_isolated_cpus(scope: str) -> None:
    host = resizable_node(
        managers_with_isolated_cpus("3-7", numa=2, topology_policy="single-numa-node", topology_scope=scope)
    )
    host.want(pod(app=1))
    host.want(pod(app=2))
    assert (host.cpus("p"), host.record("p").resize.reason) == ("3", "TopologyAffinityError")


def test_growing_init_container_never_mixes_isolated_and_non_isolated_cpus() -> None:
    managers, old = managers_with_isolated_cpus(), pod(init=2, app=1)
    resized = resize_pinned(managers, admitted(managers, old), FirstGrant(), old, pod(init=3, app=1))
    assert cpus_of(resized.grants) == "p/init=1-3 p/app=4 shared=0"


def test_isolated_cpus_are_adopted_after_the_state_is_lost() -> None:
    managers, running = (
        managers_with_isolated_cpus(),
        RunningPod(pod(a=1), {"a": EffectiveCpuset(CPUSet.parse("6"), 1)}),
    )
    assert cpus_of(adopt(managers, fresh(managers), {"p": running})[0]) == "p/a=6 shared=0-3"


def plan_repair_after_change(before: Managers, after: Managers, grants: Grants):
    change = Change(policy_in_force(before, before.config), policy_in_force(after, after.config))
    return plan_repair(after, grants, {}, change)


def without_cpu(managers: Managers, cpu: int) -> Managers:
    cpus = (RawCPU(each.id, each.core, each.socket, each.numa) for each in managers.machine.topology.cpus)
    topology = discover(each for each in cpus if each.id != cpu)
    return start(replace(managers.machine, topology=topology), managers.config)


@pytest.mark.parametrize(
    ("isolated", "count", "offline", "expected"),
    [
        ("3-7", 3, 4, "p/a=3,5-6 shared=0-2"),
        ("4-7", 4, 4, "p/a=5-7 shared=0-3"),
        ("4-7", 3, 1, "p/a=2-3 shared=0"),
        ("7", 1, 7, "p/a=1 shared=0,2-6"),
    ],
)
def test_state_repair_never_mixes_isolated_and_non_isolated_cpus(
    isolated: str, count: int, offline: int, expected: str
) -> None:
    managers = managers_with_isolated_cpus(isolated)
    plan = plan_repair_after_change(managers, without_cpu(managers, offline), admitted(managers, pod(a=count)))
    assert cpus_of(plan.whole) == expected


@pytest.mark.parametrize(
    ("init", "main", "has_record", "expected"),
    [
        (1, 3, False, "p/init=4 p/main=2-3 shared=0"),
        (3, 1, False, "p/init=2-3 p/main=4 shared=0"),
        (1, 3, True, "p/init=2 p/main=4-6 shared=0,3"),
        (3, 1, True, "p/init=4-6 p/main=4 shared=0,2-3"),
    ],
)
def test_state_repair_does_not_mix_cpus_through_a_cpu_that_an_init_container_shares(init, main, has_record, expected):
    managers, wanted = managers_with_isolated_cpus("4-7"), pod(init=init, main=main)
    smaller = without_cpu(managers, 1)
    change = Change(policy_in_force(managers, managers.config), policy_in_force(smaller, smaller.config))
    records = {"p": PodRecord(wanted)} if has_record else {}
    assert cpus_of(plan_repair(smaller, admitted(managers, wanted), records, change).whole) == expected


@st.composite
def pods(draw: st.DrawFn) -> Pod:
    names = sorted(draw(st.sets(st.sampled_from(["init", "init2", "side"]), max_size=2)))
    counts = {name: draw(st.integers(1, 3)) for name in (*names, *draw(st.sampled_from([["app"], ["app", "b"]])))}
    wishes = draw(st.dictionaries(st.sampled_from(list(counts)), st.sampled_from(["true", "false"]), max_size=2))
    annotations = {f"{PREFER_ISOLATED}/container.{name}": wish for name, wish in wishes.items()}
    found = pod(draw(st.sampled_from("pqr")), annotations, **counts)
    if draw(st.integers(0, 4)):
        return found
    whole = cpu(sum(counts.values()) + draw(st.integers(0, 1)), "8Gi")
    return replace(found, resources=sized(whole, whole))


@st.composite
def nodes(draw: st.DrawFn) -> Managers:
    option = draw(OPTIONS)
    return node(
        regular(16, sockets=2, numa=2, smt=2),
        "0",
        isolated_cpus=CPUSet.of(draw(st.sets(st.integers(0, 15), min_size=1, max_size=12))),
        feature_gates=EXCLUSIVE,
        cpu_options={option: "true"} if option else {},
        topology_policy=draw(POLICIES),
        topology_scope=draw(st.sampled_from(["container", "pod"])),
    )


def assert_isolated_cpus_not_mixed(managers: Managers, grants: Grants) -> None:
    isolated, state = managers.config.isolated_cpus, grants.cpu
    assert state.default == managers.cpu.managed - state.held
    assert state.default
    assert not state.default & isolated
    assert not state.held & managers.cpu.reserved
    assert sum(len(state.held_by(uid)) for uid in grants.holders) == len(state.held)
    for cpus in (*state.pod_entries.values(), *(each for sets in state.entries.values() for each in sets.values())):
        assert cpus <= isolated or not cpus & isolated


def run_history(managers: Managers, wanted: list[Pod], data: st.DataObject) -> Node:
    """Admit, resize and end pods, and check after each step that no allocation mixes the two kinds of CPUs."""
    host = resizable_node(managers)
    for each in wanted:
        known = host.wanted.get(each.name)
        if known is None:
            host.want(each)
        elif data.draw(st.integers(0, 3)):
            name = data.draw(st.sampled_from([container.name for container in known.containers]))
            resized = sizes(known, cpu(data.draw(st.integers(1, 5))), container=name)
            host.want(replace(resized, resources=known.resources and (each.resources or known.resources)))
            host.kernel()
        else:
            host.end(each.name)
        assert_isolated_cpus_not_mixed(managers, host.state.grants)
        for record in host.state.pods.values():
            assert_isolated_cpus_not_mixed(
                managers, init_containers_ended(managers, host.state.grants, record.pod, "app")
            )
    return host


@given(nodes(), st.lists(pods(), min_size=2, max_size=10), st.data())
def test_isolated_cpus_are_never_shared_or_mixed_with_other_cpus(
    managers: Managers, wanted: list[Pod], data: st.DataObject
) -> None:
    run_history(managers, wanted, data)


@given(nodes(), st.lists(pods(), min_size=2, max_size=10), st.data())
def test_repair_after_any_history_does_not_mix_isolated_and_other_cpus(
    managers: Managers, wanted: list[Pod], data: st.DataObject
) -> None:
    host = run_history(managers, wanted, data)
    smaller = without_cpu(managers, data.draw(st.integers(1, 15)))
    whole = plan_repair_after_change(managers, smaller, host.state.grants).whole
    if whole.cpu.default:
        assert_isolated_cpus_not_mixed(smaller, whole)


@given(nodes(), st.lists(pods(), max_size=4), pods())
def test_reported_availability_agrees_with_admission(managers: Managers, before: list[Pod], new: Pod) -> None:
    grants, new = fresh(managers), replace(new, uid="new")
    for each in before:
        grants = admit(managers, grants, each).grants
    inputs = decode_admission_inputs(encode_admission_inputs(AdmissionInputs(managers, grants, {}, 0)))
    ours, theirs = admit(managers, grants, new), admit(inputs.managers, inputs.free, new)
    assert (theirs.message, theirs.grants.cpu.held_by("new")) == (ours.message, ours.grants.cpu.held_by("new"))
    for amounts in available(managers, grants).values():
        if count := amounts["cpu"]:
            verdict = admit(managers, grants, pod("new", a=count))
            assert verdict.admitted, outcome(verdict)


@given(nodes(), st.lists(pods(), max_size=4))
def test_changing_isolated_cpus_setting_preserves_existing_allocations(managers: Managers, wanted: list[Pod]) -> None:
    ignoring = start(managers.machine, replace(managers.config, isolated_cpus=CPUSet()))
    grants = fresh(ignoring)
    for each in wanted:
        grants = admit(ignoring, grants, each).grants
    apart = plan_repair_after_change(ignoring, managers, grants).whole
    assert apart.cpu == replace(grants.cpu, default=grants.cpu.default - managers.config.isolated_cpus)
    assert plan_repair_after_change(managers, ignoring, apart).whole == grants
