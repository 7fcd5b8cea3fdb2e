"""Tests of the lint findings for pod manifests."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.model.pod import Container, Pod, ResourceRequirements
from pinfold.pods.formats.manifests import apply_defaults
from pinfold.pods.lint.findings import LintFinding, LintSeverity
from pinfold.pods.lint.resources import lint_pod
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.topologymanager.options import TopologyScope
from tests.harness.pods import app, guaranteed, init, pod, pods, sidecar, sized

MANAGERS = FeatureGates(pod_level_resource_managers=True)
POD = TopologyScope.POD
CONTAINER = TopologyScope.CONTAINER


def finding_rules_and_paths(
    each: Pod, gates: FeatureGates = MANAGERS, scope: TopologyScope | None = POD
) -> list[tuple[str, str]]:
    return [(at.rule, at.path) for at in lint(each, gates, scope)]


def lint(each: Pod, gates: FeatureGates = MANAGERS, scope: TopologyScope | None = POD) -> tuple[LintFinding, ...]:
    return lint_pod(apply_defaults(each, pod_level_resources=gates.pod_level_resources), gates, scope)


def pod_level_resources_of(cpus: str, memory: str = "8Gi", more: str = "") -> ResourceRequirements:
    both = f"cpu={cpus} memory={memory} {more}"
    return sized(both, both)


@pytest.mark.parametrize(
    "good",
    [
        pytest.param(pod(app()), id="nothing asked"),
        pytest.param(pod(app("cpu=100m memory=64Mi", "memory=128Mi")), id="ordinary shared pod"),
        pytest.param(pod(guaranteed("2")), id="exclusive CPUs"),
        pytest.param(pod(init("", "cpu=1 memory=1Gi"), guaranteed("2")), id="requests default to limits"),
        pytest.param(
            pod(guaranteed("2"), app(name="side"), resources=pod_level_resources_of("3")),
            id="a pod-level allocation with a shared pool",
        ),
        pytest.param(
            pod(guaranteed("2"), guaranteed("1", name="b"), resources=pod_level_resources_of("3")),
            id="a pod-level allocation of slices",
        ),
        pytest.param(pod(app(), resources=pod_level_resources_of("2")), id="a pod-level allocation that all share"),
        pytest.param(
            pod(app("cpu=1"), resources=sized("cpu=2 memory=1Gi", "cpu=4")), id="Burstable pod-level resources"
        ),
    ],
)
def test_valid_pod_has_no_findings(good: Pod) -> None:
    assert finding_rules_and_paths(good) == []


@pytest.mark.parametrize(
    ("container", "rule", "field"),
    [
        pytest.param(app("cpu=2", "cpu=1"), "invalid", "requests[cpu]", id="invalid for the API server"),
        pytest.param(app("cpu=2000 memory=1Gi"), "too-many-cpus", "requests[cpu]", id="missing millicore suffix"),
        pytest.param(app("cpu=500m", "memory=512m"), "too-few-bytes", "limits[memory]", id="memory in millibytes"),
        pytest.param(app("cpu=2 memory=1Gi"), "requests-alone", "requests[cpu]", id="requests without limits"),
        pytest.param(app("memory=512"), "too-few-bytes", "requests[memory]", id="missing memory suffix"),
        pytest.param(guaranteed("1500m"), "fractional-cpu", "requests[cpu]", id="one and a half CPUs"),
        pytest.param(app("cpu=2 memory=1Gi", "cpu=2"), "not-guaranteed", "limits[memory]", id="no memory limit"),
        pytest.param(
            app("cpu=2 memory=1Gi", "cpu=2 memory=2Gi"),
            "not-guaranteed",
            "requests[memory]",
            id="memory below its limit",
        ),
        pytest.param(app("cpu=2", "cpu=2"), "not-guaranteed", "limits[memory]", id="no memory at all"),
    ],
)
def test_container_resource_mistakes_are_reported(container: Container, rule: str, field: str) -> None:
    assert finding_rules_and_paths(pod(container)) == [(rule, f"spec.containers[0].resources.{field}")]


def test_names_container_that_makes_the_pod_burstable() -> None:
    web = pod(sidecar("cpu=100m memory=64Mi", "cpu=200m memory=64Mi", "logs"), guaranteed("4", name="db"))
    (finding,) = lint(web)
    assert finding.path == "spec.initContainers[0].resources.requests[cpu]"
    assert finding.message == (
        "restartable init container logs requests 100m cpu with a limit of 200m, "
        "so the pod is not Guaranteed and no exclusive CPUs are allocated to container db"
    )
    assert finding.advice == "set the request equal to the limit (200m)"
    assert str(finding) == f"warning: {finding.path}: {finding.message} [not-guaranteed]"


def test_every_container_without_limits_is_named() -> None:
    assert finding_rules_and_paths(pod(init(), guaranteed("4"), app("cpu=1", name="b"))) == [
        ("not-guaranteed", "spec.initContainers[0].resources.limits[cpu]"),
        ("not-guaranteed", "spec.initContainers[0].resources.limits[memory]"),
        ("not-guaranteed", "spec.containers[1].resources.limits[cpu]"),
        ("not-guaranteed", "spec.containers[1].resources.limits[memory]"),
    ]


def test_burstable_pod_without_integer_cpu_request_has_no_findings() -> None:
    assert finding_rules_and_paths(pod(app("cpu=500m memory=1Gi", "cpu=500m memory=1Gi"), app(name="b"))) == []


def test_cpu_request_below_one_is_reported_as_note_not_warning() -> None:
    assert [finding.severity for finding in lint(pod(guaranteed("500m")))] == [LintSeverity.NOTE]
    assert [finding.severity for finding in lint(pod(guaranteed("2500m")))] == [LintSeverity.WARNING]


def test_warns_about_guaranteed_pod_with_unequal_container_requests_and_limits() -> None:
    web = pod(app("cpu=1 memory=1Gi", "cpu=2 memory=1Gi"), app("cpu=2 memory=1Gi", "cpu=1 memory=1Gi", "b"))
    assert ("unequal-but-guaranteed", "spec.containers[0].resources") in finding_rules_and_paths(web)


@pytest.mark.parametrize(
    ("containers", "resources", "expected"),
    [
        pytest.param(
            [guaranteed("2"), app(name="side")],
            pod_level_resources_of("2"),
            [("empty-shared-pool", "requests[cpu]")],
            id="no CPUs left for a shared container",
        ),
        pytest.param(
            [guaranteed("1", "8Gi"), app(name="side")],
            pod_level_resources_of("2"),
            [("empty-shared-pool", "requests[memory]")],
            id="no memory left for a shared container",
        ),
        pytest.param(
            [app("cpu=1 memory=1Gi hugepages-2Mi=4Mi", "cpu=1 memory=1Gi hugepages-2Mi=4Mi"), app(name="side")],
            pod_level_resources_of("2", more="hugepages-2Mi=4Mi"),
            [("empty-shared-pool", "requests[hugepages-2Mi]")],
            id="no hugepages left for a shared container",
        ),
        pytest.param(
            [sidecar("cpu=2 memory=1Gi", "cpu=2 memory=1Gi"), init("cpu=0"), guaranteed("1")],
            pod_level_resources_of("2"),
            [("invalid", "requests[cpu]"), ("empty-shared-pool", "requests[cpu]")],
            id="sidecar leaves nothing for an init container",
        ),
        pytest.param(
            [guaranteed("1")],
            pod_level_resources_of("3500m"),
            [("fractional-budget", "requests[cpu]")],
            id="three and a half CPUs",
        ),
        pytest.param(
            [guaranteed("1")],
            pod_level_resources_of("3"),
            [("idle-cpus", "requests[cpu]")],
            id="CPUs that no container gets",
        ),
        pytest.param(
            [guaranteed("1")],
            sized("cpu=2 memory=1Gi", "cpu=4 memory=1Gi"),
            [("not-guaranteed", "requests[cpu]")],
            id="pod level is not Guaranteed",
        ),
        pytest.param(
            [guaranteed("1")],
            sized("cpu=2 memory=1Gi", "cpu=2"),
            [("not-guaranteed", "limits[memory]")],
            id="incomplete pod-level limits",
        ),
        pytest.param(
            [app("cpu=1", "cpu=1")], sized("cpu=2", "cpu=2"), [("not-guaranteed", "limits[memory]")], id="CPUs alone"
        ),
    ],
)
def test_pod_level_resource_mistakes_are_reported(
    containers: list[Container], resources: ResourceRequirements, expected: list[tuple[str, str]]
) -> None:
    assert finding_rules_and_paths(pod(*containers, resources=resources)) == [
        (rule, f"spec.resources.{field}") for rule, field in expected
    ]


def test_warns_about_pod_level_resources_with_only_hugepages() -> None:
    web = pod(app(), resources=sized("hugepages-2Mi=2Mi", "hugepages-2Mi=2Mi"))
    assert finding_rules_and_paths(web) == [("invalid", "spec.resources"), ("hugepages-alone", "spec.resources")]


def test_warns_when_pod_level_resources_field_is_empty() -> None:
    assert finding_rules_and_paths(pod(guaranteed("1"), resources=sized())) == [("empty-pod-level", "spec.resources")]
    assert finding_rules_and_paths(pod(app(), resources=sized())) == []


@pytest.mark.parametrize(
    ("container", "expected"),
    [
        pytest.param(
            app("cpu=1", "cpu=1", "b"),
            ("memory-not-equal", "spec.containers[1].resources.requests[memory]"),
            id="memory missing",
        ),
        pytest.param(
            guaranteed("1500m", "1Gi", "b"),
            ("fractional-cpu", "spec.containers[1].resources.requests[cpu]"),
            id="a fraction",
        ),
    ],
)
def test_reports_container_without_exclusive_cpus_in_pod_level_allocation(
    container: Container, expected: tuple[str, str]
) -> None:
    assert finding_rules_and_paths(pod(app(name="a"), container, resources=pod_level_resources_of("4"))) == [expected]


def test_sidecar_without_exclusive_cpus_is_reported_as_note() -> None:
    web = pod(sidecar("cpu=100m"), guaranteed("1"), resources=pod_level_resources_of("2"))
    (finding,) = lint(web)
    assert (finding.rule, finding.severity) == ("sidecar-shares", LintSeverity.NOTE)


def test_container_scope_skips_pod_level_allocation_checks() -> None:
    web = pod(guaranteed("2"), app(name="side"), resources=pod_level_resources_of("2"))
    assert finding_rules_and_paths(web, scope=CONTAINER) == [("exceeds-pod-limit", "spec.resources.limits[cpu]")]
    finding, excess = lint(web, scope=None)
    assert excess.message.startswith("with topology manager scope container, the pod can exceed its CPU limit of 2")
    assert finding.message.startswith(
        "with topology manager scope pod, pod rejected, sum of exclusive container cpu requests"
    )
    assert finding.severity is LintSeverity.ERROR


def test_disabled_feature_gates_are_named() -> None:
    web = pod(guaranteed("1"), app(name="b"), resources=pod_level_resources_of("4"))
    assert finding_rules_and_paths(web, FeatureGates()) == [("managers-gate-off", "spec.resources")]
    off = FeatureGates(pod_level_resources=False)
    assert ("pod-level-gate-off", "spec.resources") in finding_rules_and_paths(web, off)


def test_findings_are_sorted_by_severity() -> None:
    web = pod(sidecar("cpu=100m"), guaranteed("2"), app("memory=-1", name="c"), resources=pod_level_resources_of("2"))
    severities = [finding.severity for finding in lint(web)]
    assert severities == sorted(severities, key=list(LintSeverity).index)
    assert severities[0] is LintSeverity.ERROR
    assert severities[-1] is LintSeverity.NOTE


@given(
    pods,
    st.sampled_from([MANAGERS, FeatureGates(), FeatureGates(pod_level_resources=False)]),
    st.sampled_from([None, POD]),
)
def test_every_finding_includes_advice(any_pod: Pod, gates: FeatureGates, scope: TopologyScope | None) -> None:
    for finding in lint(any_pod, gates, scope):
        assert finding.path
        assert finding.message
        assert finding.advice


@pytest.mark.parametrize(
    ("make", "device", "expected"),
    [(init, "", ["init-container-tokens"]), (init, " example.com/gpu=1", []), (sidecar, "", [])],
)
def test_only_an_ordinary_init_container_without_a_device_must_not_request_cpu_tokens(make, device, expected):
    asks = f"cpu=1 memory=1Gi pinfold.dev/exclusive-cpus=1{device}"
    assert [each.rule for each in lint_pod(pod(make(asks, asks), app(asks, asks)), FeatureGates())] == expected
