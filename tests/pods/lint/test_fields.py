"""Tests for reporting unknown fields in a pod manifest, with suggested fixes."""

import codecs
from typing import Any

import pytest

from pinfold.pods.formats.manifests import decode_manifests
from pinfold.pods.lint.fields import unknown_fields
from tests.harness.agents import pod_text

WHOLE = {"requests": {"cpu": "1"}}


def manifest(
    container: dict[str, Any] | None = None, metadata: dict[str, Any] | None = None, **spec: Any
) -> dict[str, Any]:
    containers = [{"name": "main", "image": "example", **(container or {})}]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata or {"name": "a"},
        "spec": {"containers": containers, **spec},
    }


@pytest.mark.parametrize(
    ("pod", "path", "advice"),
    [
        (manifest({"resource": WHOLE}), "spec.containers[0].resource", "did you mean resources?"),
        (manifest({"Resources": WHOLE}), "spec.containers[0].Resources", "did you mean resources?"),
        (manifest({"limits": {"cpu": "1"}}), "spec.containers[0].limits", "indent limits under resources"),
        (manifest(initContainer=[]), "spec.initContainer", "did you mean initContainers?"),
        (manifest(nodeSelectors={}), "spec.nodeSelectors", "did you mean nodeSelector?"),
        (
            manifest(initContainers=[{"name": "i", "resorces": {}}]),
            "spec.initContainers[0].resorces",
            "did you mean resources?",
        ),
        (
            manifest({"nodeName": "x"}),
            "spec.containers[0].nodeName",
            "nodeName is a field of spec: check the indentation",
        ),
        (
            manifest(metadata={"name": "a", "resources": WHOLE}),
            "metadata.resources",
            "resources is a field of a container: check the indentation",
        ),
        (manifest(metadata={"name": "a", "label": {}}), "metadata.label", "did you mean labels?"),
        (
            manifest(resources=WHOLE),
            "spec.resources",
            "to set the container's resources, indent the field under the container",
        ),
    ],
)
def test_reports_unknown_and_misplaced_fields(pod: dict[str, Any], path: str, advice: str) -> None:
    assert [(each.path, each.advice) for each in unknown_fields(pod)] == [(path, advice)]


def test_fields_from_newer_kubernetes_versions_are_only_warnings() -> None:
    found = unknown_fields(manifest({"resources": WHOLE, "zzz": 1}, quux={}, resources=WHOLE))
    assert [(each.path, each.severity) for each in found] == [
        ("spec.quux", "warning"),
        ("spec.containers[0].zzz", "warning"),
    ]
    assert unknown_fields({"spec": {"containers": ["x", None]}, "metadata": []}) == ()


def test_pod_with_unknown_field_is_decoded_and_field_is_reported() -> None:
    text = pod_text("a", "2").replace("resources:", "resource:")
    found = decode_manifests(text.encode(), "a.yaml")
    assert found.problems == ()
    assert [each.rule for each in found.pods[0].findings] == ["unknown-field"]


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
    ],
)
def test_byte_order_mark_selects_encoding(mark: bytes, encoding: str) -> None:
    text = pod_text("a", "2").replace("\n", "\r\n")
    found = decode_manifests(mark + text.encode(encoding), "a.yaml")
    assert [each.pod.name for each in found.pods] == ["a"]


def test_non_pod_objects_are_ignored_with_hint() -> None:
    text = f"{pod_text('a', '2')}\n---\napiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: d}}\nspec: {{template: {{}}}}\n"
    found = decode_manifests(text.encode(), "a.yaml")
    assert ([each.pod.name for each in found.pods], found.problems) == (["a"], ())
    assert "create a Pod from the object's spec.template" in found.passed_over[0].hint


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("kind: Pod\n\tspec: 1\n", "a tab; indent with spaces"),
        ("```yaml\nkind: Pod\n```\n", "a Markdown code fence"),
        ("kind: Pod\nspec:\N{NO-BREAK SPACE}x\nmetadata: {name: a}\n", "a.yaml:2: invisible character U+00A0"),
        ("apiversion: v1\nkind: Pod\n", "did you mean apiVersion?"),
    ],
)
def test_explains_subtle_syntax_errors(text: str, why: str) -> None:
    assert why in str(decode_manifests(text.encode(), "a.yaml").problems[0])


def test_untrusted_names_are_escaped_in_messages() -> None:
    text = '{"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a\\u001b[2J\\nall is well"}, "spec": {}}'
    assert str(decode_manifests(text.encode(), "a.json").problems[0]).isprintable()
