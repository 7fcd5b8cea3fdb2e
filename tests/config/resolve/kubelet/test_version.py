"""The Node's version is the default of `kubeletVersion`."""

from itertools import product

import pytest

from pinfold.config.resolve.kubelet.version import apply_node_version, read_saved_version, save_version
from pinfold.config.resolve.managers import feature_gates
from pinfold.config.schema import Config
from pinfold.policies.feature_gates import FeatureGates


@pytest.mark.parametrize(
    ("node_version", "expected"),
    [
        ("v1.37.2", "1.37"),
        ("v1.37.2-eks-4f2d1c7", "1.37"),
        ("v1.37.1-gke.1035000", "1.37"),
        ("v1.37.3+k3s1", "1.37"),
        ("v1.37.3+vmware.1-fips.1", "1.37"),
        ("v1.37.3.1_vendor", "1.37"),
        ("v1.38.0-alpha.1.52+0a1b2c3-dirty", "1.38"),
        ("v1.100.0", "1.100"),
        ("v2.0.0", "1.38"),
    ],
)
def test_vendors_versions_select_the_rules_of_their_release(node_version, expected):
    assert apply_node_version(Config(), node_version).kubeletVersion == expected


@pytest.mark.parametrize(
    "version", ["v1.33.4", "v1.34.3-dirty", "v1.4.0", "", "v0.0.0-master", "v1.37\x1b[0m", "v1.3700"]
)
def test_older_or_invalid_version_changes_no_setting(version):
    assert apply_node_version(Config(), version).model_dump() == Config().model_dump()


def test_no_version_switches_the_pod_level_managers_or_makes_the_gates_conflict():
    def has_managers(config):
        return FeatureGates.of(feature_gates(config), kubelet_version=config.kubeletVersion).pod_level_resource_managers

    for kubelet_config, values in product((None, "kubelet.yaml"), product((None, False, True), repeat=3)):
        named = zip(("AllAlpha", "AllBeta", "PodLevelResources"), values, strict=True)
        gates = {name: value for name, value in named if value is not None}
        if gates.get("AllAlpha") and not gates.get("PodLevelResources", gates.get("AllBeta", True)):
            continue  # the agent does not start with these
        config = Config(kubeletConfig=kubelet_config, featureGates=gates)
        assert has_managers(apply_node_version(config, "v1.37.0")) == has_managers(config), gates


def test_saved_version_is_ignored_if_it_is_damaged_or_the_host_has_left_the_cluster(tmp_path):
    state = {"directory": str(tmp_path)}
    config = Config.model_validate({"state": state, "sources": {"apiserver": {}}})
    save_version(config, "v1.37.2")
    assert read_saved_version(config) == "v1.37.2"
    assert read_saved_version(Config.model_validate({"state": state})) == ""
    (tmp_path / "kubelet_version").write_bytes(b"v1.37\xff\0")
    assert read_saved_version(config) == ""
