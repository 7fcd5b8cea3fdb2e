"""Tests of feature gates: the defaults of a release, explicit overrides, and AllAlpha and AllBeta."""

from collections.abc import Mapping
from dataclasses import fields

import pytest

from pinfold.policies.feature_gates import FeatureGateError, FeatureGates, known_gates

DEFAULTS = FeatureGates()


def non_default_gates(gates: Mapping[str, bool], version: str = "1.36") -> set[str]:
    """Return the feature gate fields that differ from the defaults of 1.36."""
    found = FeatureGates.of(gates, kubelet_version=version)
    return {each.name for each in fields(found) if getattr(found, each.name) != getattr(DEFAULTS, each.name)}


@pytest.mark.parametrize(
    ("gates", "version", "differs"),
    [
        ({}, "1.36", set()),
        ({}, "1.37", {"pod_level_resources_fix_defaulting", "pod_level_resources_fix_qos_class"}),
        ({"PodLevelResourceManagers": True}, "1.36", {"pod_level_resource_managers"}),
        ({"Unheard": True}, "1.36", set()),
        (
            {"AllAlpha": True},
            "1.36",
            {
                "cpu_manager_policy_alpha_options",
                "in_place_pod_vertical_scaling_exclusive_cpus",
                "in_place_pod_vertical_scaling_exclusive_memory",
                "pod_level_resource_managers",
            },
        ),
        ({"AllAlpha": False}, "1.36", set()),
        ({"AllAlpha": False}, "1.37", {"pod_level_resources_fix_defaulting", "pod_level_resources_fix_qos_class"}),
        (
            {"AllBeta": False},
            "1.36",
            {
                "pod_level_resources",
                "cpu_manager_policy_beta_options",
                "in_place_pod_level_resources_vertical_scaling",
            },
        ),
        (
            {"AllBeta": False, "PodLevelResources": True},
            "1.37",
            {"cpu_manager_policy_beta_options", "in_place_pod_level_resources_vertical_scaling"},
        ),
    ],
)
def test_explicit_gate_overrides_allalpha_and_allbeta_gates(
    gates: Mapping[str, bool], version: str, differs: set[str]
) -> None:
    assert non_default_gates(gates, version) == differs


def test_pod_level_managers_gate_requires_pod_level_resources() -> None:
    with pytest.raises(FeatureGateError, match="depends on features that are disabled"):
        FeatureGates.of({"AllBeta": False, "PodLevelResourceManagers": True})


def test_known_gates_list_includes_every_feature_gate() -> None:
    assert len(known_gates()) == len(fields(DEFAULTS)) + 2
