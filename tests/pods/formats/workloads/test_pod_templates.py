"""Tests for extracting pods from every workload kind and from rendered Helm charts."""

from typing import Any

import pytest
import yaml

from pinfold.pods.formats.manifests import ManifestError
from pinfold.pods.formats.workloads.pod_templates import (
    DecodedTemplateFile,
    NoPodError,
    decode_templates,
    describe_skipped_objects,
)
from tests.harness.workloads import workload


def read(*documents: object) -> DecodedTemplateFile:
    return decode_templates(yaml.safe_dump_all(documents).encode(), "all.yaml")


@pytest.mark.parametrize(
    ("kind", "fields", "replicas", "idle"),
    [
        ("Pod", {}, 1, ""),
        ("Deployment", {"replicas": 3}, 3, ""),
        ("Deployment", {"replicas": None}, 1, ""),
        ("Deployment", {"replicas": 0}, 0, "spec.replicas is 0"),
        ("StatefulSet", {"replicas": 2}, 2, ""),
        ("DaemonSet", {}, None, ""),
        ("Job", {"completions": 9}, 1, ""),
        ("Job", {"parallelism": 4, "completions": 2, "suspend": True}, 2, "spec.suspend is true"),
        ("CronJob", {"parallelism": 4}, 4, ""),
        ("Rollout", {"replicas": 5}, 5, ""),
    ],
)
def test_each_workload_kind_yields_pod_template_and_replica_count(
    kind: str, fields: dict[str, Any], replicas: int | None, idle: str
) -> None:
    (found,) = read(workload(kind, **fields)).templates
    assert (found.kind, found.replicas, found.idle, found.is_named_pod) == (kind, replicas, idle, kind == "Pod")
    assert found.desired.pod.namespaced_name == "default/web"
    assert str(found.desired.pod.containers[0].resources.requests["cpu"]) == "2"


def test_decodes_templates_from_lists_and_helm_hooks() -> None:
    item = {key: value for key, value in workload("Deployment").items() if key in ("metadata", "spec")}
    hook = workload("Pod", {"name": "test", "annotations": {"helm.sh/hook": "test"}})
    found = read(
        None,
        {"apiVersion": "v1", "kind": "List", "items": None},
        {"apiVersion": "v1", "kind": "List", "items": [None, workload("Job", {"generateName": "migrate-"})]},
        {"apiVersion": "apps/v1", "kind": "DeploymentList", "items": [item]},
        workload("Pod", {"generateName": "once-", "namespace": None}),
        hook,
        hook,
    )
    assert [(each.kind, each.desired.pod.name, each.hook) for each in found.templates] == [
        ("Job", "migrate", ""), ("Deployment", "web", ""), ("Pod", "once", ""), *[("Pod", "test", "test")] * 2,
    ]  # fmt: skip
    assert not any(each.is_named_pod for each in found.templates)


def test_skipped_objects_are_named_in_one_line() -> None:
    schema = {"versions": [{"schema": {"properties": {"containers": {"type": "array"}}}}]}
    found = read(
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": None},
        {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "b", "namespace": "shop"}},
        {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": schema},
        {"Pulled": "registry.example/chart:1"},
    )
    assert (found.templates, found.errors) == ((), [])
    assert describe_skipped_objects(found.skipped) == (
        "skipped 1 CustomResourceDefinition (without a name), 2 Service (a, shop/b), 1 without a kind (without a name)"
    )


def test_filtering_out_other_objects_preserves_line_numbers() -> None:
    other = {"apiVersion": "v1", "kind": "ConfigMap", "data": {"file": "secret\n" * 9}}
    found = read(other, workload("Job"), workload("Pod"), other, workload("CronJob"), other)
    again = decode_templates(found.text.encode(), "all.yaml")
    assert "secret" not in found.text
    assert again.templates == found.templates
    assert [each.desired.line for each in again.templates] == [each.desired.line for each in found.templates]


def test_duplicate_key_is_an_error_in_pods_but_only_a_warning_in_workloads() -> None:
    def with_duplicate(kind: str) -> bytes:
        return yaml.safe_dump(workload(kind)).replace("  name: web\n", "  name: old\n  name: web\n").encode()

    (found,) = decode_templates(with_duplicate("Deployment"), "all.yaml").templates
    assert found.desired.pod.name == "web"
    assert [(each.rule, each.path) for each in found.desired.findings] == [("duplicate-key", "line 5")]
    with pytest.raises(ManifestError, match=r"all\.yaml:5: duplicate key 'name'"):
        decode_templates(with_duplicate("Pod"), "all.yaml")


@pytest.mark.parametrize(
    ("document", "message"),
    [
        (
            workload("CronJob", pod={"containers": [{"name": "a", "resources": {"limits": {"cpu": "two"}}}]}),
            "all.yaml:15: cronjob default/web: spec.jobTemplate.spec.template.spec.containers[0].resources.limits[cpu]",
        ),
        (workload("Deployment", replicas="3"), "all.yaml:6: deployment default/web: spec.replicas: must be an integer"),
        (workload("Deployment", pod=None), "spec.template.spec.containers: is missing"),
        (workload("Deployment", {"name": "Web"}), "Web: metadata.name: 'Web' is not a valid name"),
        (workload("Deployment") | {"spec": None}, "spec: is missing"),
        (workload("Deployment") | {"kind": None}, "apiVersion and kind are required"),
        (workload("Pod") | {"kind": "pod"}, "expected v1 Pod"),
        (workload("Pod") | {"kind": "Pdo"}, "expected v1 Pod"),
        (["a"], "a document must be an object"),
    ],
)
def test_error_has_line_number_and_field_path(document: object, message: str) -> None:
    with pytest.raises(ManifestError) as raised:
        read(document)
    assert message in str(raised.value)


@pytest.mark.parametrize("text", ["", "\n", "---\n# Source: chart/templates/off.yaml\n---\n"])
def test_empty_file_error_names_the_file(text: str) -> None:
    with pytest.raises(NoPodError, match=r"all\.yaml: no pod found: the input is empty"):
        decode_templates(text.encode(), "all.yaml")
