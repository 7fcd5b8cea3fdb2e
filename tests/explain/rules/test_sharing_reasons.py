"""The reported reason for a container having no exclusive CPUs is correct: the suggested change removes it."""

import json
import re
from dataclasses import replace
from typing import Any

import pytest
import yaml
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from pinfold.config.resolve.managers import manager_config
from pinfold.config.schema import Config
from pinfold.explain.rules.sharing_reasons import (
    SharedPoolCause,
    SuggestedChange,
    find_sharing_reasons,
    main_sharing_reason,
)
from pinfold.model.isolation import Isolation
from pinfold.model.pod import ContainerKind, Pod, PodStatus
from pinfold.model.state import Epoch, Grants, PodProblem, PodRecord, State
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers, start
from tests.harness.nodes import PODS_ON, admitted, machine, named, node
from tests.harness.pods import app, guaranteed, init, sidecar, sized
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular

MACHINE = machine(regular(64))
STATIC = node(regular(8), feature_gates=PODS_ON, topology_policy="best-effort")
POD_SCOPE = node(regular(8), feature_gates=PODS_ON, topology_policy="best-effort", topology_scope="pod")
FOUR = sized("cpu=4 memory=4Gi", "cpu=4 memory=4Gi")
Json = dict[str, Any]


@st.composite
def requirements(draw: st.DrawFn, cpus: tuple[str, ...], memory: tuple[str, ...]) -> Json:
    """Valid requests and limits. The amounts are given in ascending order."""
    found: Json = {}
    for name, amounts in (("cpu", cpus), ("memory", memory)):
        limit = draw(st.sampled_from(amounts))
        shapes = [{"limits": limit}] * 4 + [{}, {"requests": limit}, {"requests": amounts[0], "limits": limit}]
        for listed, amount in draw(st.sampled_from(shapes)).items():
            found.setdefault(listed, {})[name] = amount
    return found


@st.composite
def specs(draw: st.DrawFn) -> Json:
    own = st.just(None) | requirements(("500m", "1", "1500m", "2"), ("1Gi", "2Gi"))
    apps = [{"name": f"app-{n}", "resources": draw(own) or {}} for n in range(draw(st.integers(1, 2)))]
    policies = draw(st.lists(st.sampled_from([None, "Always"]), max_size=2))
    inits = [
        {"name": f"init-{n}", "restartPolicy": each, "resources": draw(own) or {}} for n, each in enumerate(policies)
    ]
    spec: Json = {"initContainers": inits, "containers": apps}
    if draw(st.booleans()):
        spec["resources"] = draw(requirements(("9", "9500m", "10"), ("9Gi", "10Gi")))
    return spec


configs = st.fixed_dictionaries(
    {
        "cpuManagerPolicy": st.sampled_from(["static", "static", "static", "none"]),
        "reservedSystemCPUs": st.sampled_from(["0", "0", "0", "0-63", ""]),
        "topologyManagerPolicy": st.sampled_from(["none", "best-effort", "restricted"]),
        "topologyManagerScope": st.sampled_from(["container", "pod"]),
        "kubeletVersion": st.sampled_from(["1.36", "1.37"]),
        "featureGates": st.sampled_from(
            [{}, {}, {"PodLevelResourceManagers": False}, {"PodLevelResources": False}]
        ).map(dict),
    }
).filter(lambda config: config["reservedSystemCPUs"] or config["cpuManagerPolicy"] == "none")


def admit_on_empty_node(config: Json, spec: Json) -> tuple[Managers, Pod, AdmissionResult]:
    """Admit the pod on an empty node, from the files that a user would write."""
    managers = start(MACHINE, manager_config(MACHINE, Config.model_validate(config)))
    manifest = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "uid": "web"}, "spec": spec}
    (wanted,) = decode_manifests(json.dumps(manifest).encode(), "web.json", gates=managers.gates).pods
    return (
        managers,
        wanted.pod,
        admit_pod(snapshot_of(managers, None, State(Epoch(0, "0" * 16), grants=fresh(managers))), wanted.pod),
    )


def isolation_by_container(managers: Managers, pod: Pod, grants: Grants) -> dict[str, Isolation]:
    return {each.container: each.isolation for each in placements(grants, pod, managers.gates)}


def edit_pod(change: SuggestedChange, spec: Json) -> None:
    keys = [int(each) if each.isdigit() else each for each in re.findall(r"\w+", change.field)]
    target: Any = {"spec": spec}
    for key in keys[:-1]:
        target = target[key] if isinstance(key, int) else target.setdefault(key, {})
    if change.value == "":
        del target[keys[-1]]
    else:
        target[keys[-1]] = change.value or ("1" if keys[-1] == "cpu" else "1Gi")


def edit_config(settings_text: str, config: Json) -> None:
    """Apply the settings that the advice suggests to the configuration."""
    for each in settings_text.split(" and "):
        ((key, value),) = yaml.safe_load(each).items()
        config[key] = {**config[key], **value} if isinstance(value, dict) else value


def enlarge_pod_level_resources(spec: Json) -> None:
    spec["resources"] = {"limits": {"cpu": "12", "memory": "12Gi"}, "requests": {"cpu": "12", "memory": "12Gi"}}


@pytest.mark.long
@settings(max_examples=max(300, settings().max_examples))
@given(configs, specs(), st.data())
def test_container_gets_exclusive_cpus_after_applying_suggested_changes(
    config: Json, spec: Json, data: st.DataObject
) -> None:
    name = data.draw(st.sampled_from([each["name"] for each in spec["initContainers"] + spec["containers"]]))
    managers, pod, verdict = admit_on_empty_node(config, spec)
    assume(verdict.admitted or verdict.reason != "InvalidPod")
    followed: list[object] = []
    while True:
        reasons = find_sharing_reasons(pod, managers)
        if verdict.admitted:
            found = isolation_by_container(managers, pod, verdict.grants)
            assert set(reasons) == {each for each in found if found[each] is not Isolation.CONTAINER}
        else:  # a rejection has its own reason and hint
            assert verdict.reason != "InvalidPod", verdict.message
        if name not in reasons:
            break
        reason = reasons[name]
        if not reason.changes:  # an auxiliary container
            assert not reason.advice
            assert len(pod.containers) > 1 or pod.resources is not None
            return
        assert reason.changes not in followed
        followed.append(reason.changes)
        assert all(each.value in reason.advice for each in reason.changes if each.value)
        if found_settings := re.fullmatch("set (.+) in the node's configuration", reason.advice):
            edit_config(found_settings[1], config)
        else:
            for change in reason.changes:
                edit_pod(change, spec)
        if "leave room" in reason.advice:
            enlarge_pod_level_resources(spec)
        managers, pod, verdict = admit_on_empty_node(config, spec)
    assert verdict.admitted or verdict.reason in (
        "EmptyPodSharedPoolError",
        "TopologyAffinityError",
        "UnexpectedAdmissionError",
    )


@given(configs, configs, specs())
def test_recreation_is_advised_only_if_new_pod_would_get_exclusive_cpus(before: Json, now: Json, spec: Json) -> None:
    now |= {key: before[key] for key in ("kubeletVersion", "featureGates")}  # these change the pod's defaults
    _, pod, old = admit_on_empty_node(before, spec)
    managers, _, new = admit_on_empty_node(now, spec)
    assume(old.admitted and new.admitted)
    has, would_get = (
        isolation_by_container(managers, pod, old.grants),
        isolation_by_container(managers, pod, new.grants),
    )
    reasons, order = find_sharing_reasons(pod, managers, (PodRecord(pod), old.grants)), list(Isolation)
    for name in (each.name for each in pod.containers if each.kind is not ContainerKind.INIT):
        assert (name in reasons) == (has[name] is not Isolation.CONTAINER)
        gains = order.index(would_get[name]) > order.index(has[name])
        assert gains == (name in reasons and reasons[name].cause is SharedPoolCause.ADMITTED_EARLIER)


@pytest.mark.parametrize(
    ("managers", "pod", "text"),
    [
        (STATIC, named("a", app("cpu=1 memory=1Gi", "cpu=2 memory=1Gi")), "QoS class Burstable: container app requests 1 cpu"),
        (STATIC, named("a", sidecar(name="log"), guaranteed("2")), "sidecar log has no cpu or memory limit"),
        (STATIC, named("a", init("cpu=1", "cpu=1"), guaranteed("2")), "init container init has no memory limit"),
        (STATIC, named("a", guaranteed("1500m")), "not a whole number; set its cpu request and limit to 2"),
        (STATIC, named("a", app(), resources=FOUR), "set topologyManagerScope: pod in"),
        (POD_SCOPE, named("a", app(), resources=FOUR), "runs in the pod's shared pool"),
        (node(regular(8)), named("a", app(), resources=FOUR), "set featureGates: {PodLevelResourceManagers: true}"),
        (node(regular(8), "", cpu_policy="none"), named("a", guaranteed("2")), 'static and reservedSystemCPUs: "0"'),
        (STATIC, replace(named("a", guaranteed("2")), status=PodStatus(qos_class="Burstable")), "status.qosClass"),
    ],
)  # fmt: skip
def test_reason_for_shared_cpus_names_responsible_field_or_setting(managers: Managers, pod: Pod, text: str) -> None:
    assert text in str(main_sharing_reason(pod, find_sharing_reasons(pod, managers)))


TWO = "cpu=2 memory=2Gi"
SMALL = "cpu=100m memory=64Mi"


@pytest.mark.parametrize(
    ("managers", "pod"),
    [
        pytest.param(POD_SCOPE, named("a", sidecar(name="log"), guaranteed("2"), resources=FOUR), id="pod scope, mixed"),
        pytest.param(POD_SCOPE, named("a", app(), app(name="b"), resources=FOUR), id="pod scope, only a pool"),
        pytest.param(POD_SCOPE, named("a", guaranteed("1500m"), resources=FOUR), id="a fraction of a pod's pool"),
        pytest.param(STATIC, named("a", sidecar(TWO, TWO, name="nic"), app(), resources=FOUR), id="container scope, mixed"),
        pytest.param(STATIC, named("a", guaranteed("2"), app(SMALL, SMALL, name="log")), id="a small container"),
        pytest.param(STATIC, named("a", init(SMALL, SMALL), guaranteed("2")), id="a small init container"),
        pytest.param(STATIC, named("a", app(TWO, TWO, name="db"), guaranteed("1500m")), id="a smaller fraction"),
        pytest.param(STATIC, named("a", app()), id="BestEffort"),
        pytest.param(STATIC, named("a", app(SMALL, TWO)), id="Burstable"),
        pytest.param(STATIC, named("a", app(SMALL, SMALL)), id="Guaranteed, below one CPU"),
    ],
)  # fmt: skip
def test_no_fix_is_suggested_for_container_that_is_meant_to_share(managers: Managers, pod: Pod) -> None:
    for running in (None, (PodRecord(pod), admitted(managers, pod))):
        reasons = find_sharing_reasons(pod, managers, running)
        assert reasons
        assert [str(each) for each in reasons.values()] == [each.message for each in reasons.values()]


@pytest.mark.parametrize(
    ("managers", "pod"),
    [
        pytest.param(STATIC, named("a", guaranteed("3500m"), app(SMALL, SMALL, name="log")), id="the main container"),
        pytest.param(STATIC, named("a", guaranteed("3500m"), app(TWO, TWO, name="nic")), id="the largest container"),
        pytest.param(POD_SCOPE, named("a", app("cpu=2", "cpu=2"), app(name="b"), resources=FOUR), id="no memory limit"),
    ],
)
def test_fix_is_suggested_only_for_container_that_almost_qualifies(managers: Managers, pod: Pod) -> None:
    reasons = find_sharing_reasons(pod, managers)
    assert [name for name, each in reasons.items() if str(each) != each.message] == ["app"]


def test_advises_recreating_pod_after_topology_scope_changes() -> None:
    pod = named("a", app(), resources=FOUR)
    reason = find_sharing_reasons(pod, POD_SCOPE, (PodRecord(pod), admitted(STATIC, pod)))["app"]
    assert (reason.cause, reason.advice) == (SharedPoolCause.ADMITTED_EARLIER, "recreate the pod")


def test_unplaced_pod_reports_its_rejection_reason() -> None:
    pod = named("a", guaranteed("2"))
    record = PodRecord(pod, unplaced=PodProblem("UnexpectedAdmissionError", "not enough cpus"))
    assert str(find_sharing_reasons(pod, STATIC, (record, fresh(STATIC)))["app"]) == "not enough cpus"


@pytest.mark.parametrize("limits", [{"memory": "1Gi"}, {"cpu": "500m"}, {"cpu": "1500m", "memory": "1Gi"}])
def test_advice_for_a_fractional_burstable_container_pins_it_in_one_step(limits: Json) -> None:
    config = {"cpuManagerPolicy": "static", "reservedSystemCPUs": "0"}
    spec = {"containers": [{"name": "main", "resources": {"requests": {"cpu": "500m"}, "limits": dict(limits)}}]}
    managers, pod, _ = admit_on_empty_node(config, spec)
    for change in find_sharing_reasons(pod, managers)["main"].changes:
        edit_pod(change, spec)
    managers, pod, verdict = admit_on_empty_node(config, spec)
    assert isolation_by_container(managers, pod, verdict.grants) == {"main": Isolation.CONTAINER}
