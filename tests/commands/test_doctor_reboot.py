"""`pinfold doctor` says whether containers will start pinned after a reboot."""

from dataclasses import replace

import pytest

from pinfold.policies.pods.metadata import with_decision_metadata
from pinfold.policies.pods.required_plugins import REQUIRED_PLUGINS, find_pods_that_do_not_wait, requires_pinfold
from pinfold.tools.doctor.reboot import check_reboot
from tests.harness.nodes import named
from tests.harness.pods import guaranteed
from tests.reconcile.reconciling import Node

CONTAINERD, CRI_O = "containerd v2.2.7", "cri-o 1.34.11"


@pytest.mark.parametrize(
    ("runtime", "validator", "facts", "level", "text"),
    [
        ("", "disconnected", "unit", "warning", "enable NRI"),
        ("containerd 1.7.24", "unsupported", "unit", "ok", "the kubelet starts after the agent"),
        ("containerd 1.7.24", "unsupported", "required", "warning", "systemd unit, or drain"),
        (CONTAINERD, "unknown", "", "warning", "requiredPlugin.enabled, set `enable = true`"),
        (CRI_O, "disabled", "required", "warning", "nri_enable_default_validator"),
        (CRI_O, "enabled", "", "warning", "irq-load-balancing.crio.io"),
        (CONTAINERD, "unknown", "required", "warning", "not checked"),
        (CONTAINERD, "enabled", "required pod", "warning", "1 pinned pod (default/db)"),
        (CONTAINERD, "enabled", "required", "ok", "waits for the agent"),
    ],
)
def test_verdict_has_the_remedy_for_the_runtime(runtime, validator, facts, level, text):
    pods = ["default/db"] if "pod" in facts else []
    nri = {"runtime": runtime, "validator": validator}
    result = check_reboot(nri, pods, starts_before_kubelet="unit" in facts, is_required="required" in facts)
    assert (result.level, text in f"{result.text} {result.hint}") == (level, True)


@pytest.mark.parametrize(
    ("annotations", "expected"),
    [
        ({"": "- pinfold"}, True),
        ({"/pod": '["other", "pinfold"]'}, True),
        ({"/container.app": '["not-pinfold"]', "": '["pinfold"]'}, False),
        ({"/container.other": '["pinfold"]'}, False),
    ],
)
def test_most_specific_annotation_decides(annotations, expected):
    assert requires_pinfold({REQUIRED_PLUGINS + key: value for key, value in annotations.items()}, "app") is expected


def test_only_pinned_pods_without_the_annotation_are_named():
    annotated = replace(named("a", guaranteed("1")), annotations={f"{REQUIRED_PLUGINS}/container.app": '["pinfold"]'})
    node = Node()
    node.reconcile(with_decision_metadata(annotated), named("b", guaranteed("1")), named("c", guaranteed("500m")))
    assert find_pods_that_do_not_wait(node.state) == ["default/b"]
