"""Tests of resizing a pinned pod after the policy, the scope or the feature gates have changed."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Pod
from pinfold.model.state import FirstGrant, Grants
from pinfold.policies.grants import refit
from pinfold.policies.managers import Managers
from pinfold.policies.resize.pinned import ResizeRejectionError, resize_pinned
from tests.harness.nodes import admitted, cpus_of, memory_of, named, node
from tests.harness.pods import app, guaranteed, sized
from tests.policies.cpu_machines import regular
from tests.reconcile.resizing import EXCLUSIVE

BOTH: dict[str, Any] = {"memory_policy": "Static", "memory_gib": 16}
NO_CPU_POLICY: dict[str, Any] = {**BOTH, "cpu_policy": "none"}
POD_SCOPE: dict[str, Any] = {"topology_policy": "best-effort", "topology_scope": "pod"}


def managers_with_config(**config: Any) -> Managers:
    gates = {**EXCLUSIVE, "PodLevelResourceManagers": config.pop("pod_level", True)}
    return node(regular(16, numa=2), feature_gates=gates, **config)


def pod_with_container_resources(cpus: str = "2", memory: str = "2Gi") -> Pod:
    return named("p", guaranteed(cpus, memory), app("cpu=500m memory=1Gi", "cpu=500m memory=1Gi", name="side"))


def pod_with_pod_level_resources(cpus: str = "4", memory: str = "4Gi") -> Pod:
    total = sized(f"cpu={cpus} memory={memory}", f"cpu={cpus} memory={memory}")
    return named("p", guaranteed("2", "2Gi"), app(name="side"), resources=total)


def resize_after_config_change(
    before: dict[str, Any], after: dict[str, Any], old: Pod, new: Pod
) -> tuple[Grants, Grants]:
    """Return the pod's allocation under the new configuration, before and after the resize. Raises ResizeRejectionError."""
    managers = managers_with_config(**after)
    held = refit(managers, admitted(managers_with_config(**before), old))
    return held, resize_pinned(managers, held, FirstGrant.of(held, "p"), old, new).grants


@pytest.mark.parametrize(
    ("rules", "old", "new", "held"),
    [
        pytest.param({}, pod_with_container_resources(), pod_with_container_resources("4"), "1-2", id="more"),
        pytest.param({}, pod_with_container_resources("4"), pod_with_container_resources("2"), "1-4", id="fewer"),
        pytest.param({}, pod_with_container_resources(), pod_with_container_resources("1500m"), "1-2", id="a fraction"),
        pytest.param(
            POD_SCOPE,
            pod_with_pod_level_resources(),
            pod_with_pod_level_resources("6"),
            "1-4",
            id="a larger pod-level allocation",
        ),
    ],
)
def test_pod_keeps_its_cpus_after_cpu_policy_becomes_none(rules: dict[str, Any], old: Pod, new: Pod, held: str) -> None:
    with pytest.raises(ResizeRejectionError) as caught:
        resize_after_config_change({**BOTH, **rules}, {**NO_CPU_POLICY, **rules}, old, new)
    assert f"pod p keeps the exclusive CPUs {held} until it terminates" in str(caught.value)
    assert (caught.value.never, caught.value.reason) == (True, "cpu_manager_policy_none")
    assert caught.value.hint == "recreate the pod, or set cpuManagerPolicy: static again"


@pytest.mark.parametrize(
    ("rules", "old", "new", "memory"),
    [
        pytest.param(
            {},
            pod_with_container_resources(),
            pod_with_container_resources(memory="3Gi"),
            "app=3@0 side=1@0",
            id="containers",
        ),
        pytest.param(
            POD_SCOPE,
            pod_with_pod_level_resources(),
            pod_with_pod_level_resources(memory="6Gi"),
            "app=2@0 side=4@0",
            id="a pod-level allocation",
        ),
    ],
)
def test_memory_resize_keeps_cpus_after_cpu_policy_is_disabled(
    rules: dict[str, Any], old: Pod, new: Pod, memory: str
) -> None:
    before, after = resize_after_config_change({**BOTH, **rules}, {**NO_CPU_POLICY, **rules}, old, new)
    assert memory_of(after, "p") == memory
    assert cpus_of(after) == cpus_of(before)


def test_container_keeps_pinned_memory_after_pod_level_managers_are_disabled() -> None:
    """PodLevelResourceManagers was enabled when the pod was admitted, and is now disabled."""
    before, after = resize_after_config_change(
        BOTH,
        {**NO_CPU_POLICY, "pod_level": False},
        pod_with_pod_level_resources(),
        pod_with_pod_level_resources(memory="6Gi"),
    )
    assert memory_of(after, "p") == memory_of(before, "p") == "app=2@0"


SCOPES = pytest.mark.parametrize(
    "after",
    [
        pytest.param(POD_SCOPE, id="as before"),
        pytest.param({**POD_SCOPE, "topology_scope": "container"}, id="the scope is the container"),
        pytest.param({"topology_policy": "none"}, id="nothing is aligned"),
    ],
)


@SCOPES
@pytest.mark.parametrize(
    ("new", "cpus"),
    [
        pytest.param(pod_with_pod_level_resources("3"), "p/app=1-2 p/side=3 p=1-3 shared=0,4-15", id="fewer CPUs"),
        pytest.param(
            pod_with_pod_level_resources(memory="3Gi"), "p/app=1-2 p/side=3-4 p=1-4 shared=0,5-15", id="less memory"
        ),
        pytest.param(pod_with_pod_level_resources("6"), "p/app=1-2 p/side=3-6 p=1-6 shared=0,7-15", id="more CPUs"),
        pytest.param(
            pod_with_pod_level_resources(memory="6Gi"), "p/app=1-2 p/side=3-4 p=1-4 shared=0,5-15", id="more memory"
        ),
    ],
)
def test_pod_level_allocation_is_resized_after_topology_scope_changes(
    after: dict[str, Any], new: Pod, cpus: str
) -> None:
    _, got = resize_after_config_change({**BOTH, **POD_SCOPE}, {**BOTH, **after}, pod_with_pod_level_resources(), new)
    assert cpus_of(got) == cpus


@SCOPES
def test_pod_level_allocation_stays_exclusive_after_scope_change(after: dict[str, Any]) -> None:
    new = pod_with_pod_level_resources("3500m")
    with pytest.raises(ResizeRejectionError) as caught:
        resize_after_config_change({**BOTH, **POD_SCOPE}, {**BOTH, **after}, pod_with_pod_level_resources(), new)
    assert (caught.value.reason, caught.value.never) == ("exclusiveness_changed", True)


CONTAINER_SCOPE = {**POD_SCOPE, "topology_scope": "container"}


def test_pod_without_pod_level_allocation_is_resized_per_container() -> None:
    new = named("p", guaranteed("3", "2Gi"), app(name="side"), resources=pod_with_pod_level_resources("5").resources)
    held, got = resize_after_config_change(
        {**BOTH, **CONTAINER_SCOPE}, {**BOTH, **CONTAINER_SCOPE}, pod_with_pod_level_resources(), new
    )
    assert (cpus_of(held), cpus_of(got)) == ("p/app=1-2 shared=0,3-15", "p/app=1-3 shared=0,4-15")


rules = st.fixed_dictionaries(
    {
        "cpu_policy": st.sampled_from(["static", "none"]),
        "memory_policy": st.sampled_from(["Static", "None"]),
        "topology_policy": st.sampled_from(["none", "best-effort", "restricted"]),
        "topology_scope": st.sampled_from(["container", "pod"]),
        "pod_level": st.booleans(),
    }
)
amounts = st.tuples(st.sampled_from(["3", "4", "5"]), st.sampled_from(["3Gi", "4Gi", "5Gi"]))


@given(rules, rules, st.sampled_from([pod_with_container_resources, pod_with_pod_level_resources]), amounts, amounts)
def test_resize_only_adds_or_removes_cpus_after_any_config_change(
    before: dict[str, Any], after: dict[str, Any], kind: Any, old: tuple[str, str], new: tuple[str, str]
) -> None:
    try:
        held, got = resize_after_config_change(before, after, kind(*old), kind(*new))
    except ResizeRejectionError:
        return
    for name, cpus in held.cpu.entries.get("p", {}).items():
        now = got.cpu.entries["p"][name]
        assert cpus <= now or now <= cpus
