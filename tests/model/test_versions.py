"""Tests of the differences between Kubernetes 1.36, 1.37 and later versions."""

import json
from pathlib import Path

import pytest

from pinfold.config.load import ConfigError, load
from pinfold.config.resolve.managers import feature_gates, manager_config, node_capacity
from pinfold.model.cpuset import CPUSet
from pinfold.pods.formats.manifests import decode_manifests
from pinfold.policies.cpumanager.assignment import take_cpus
from pinfold.policies.cpumanager.static import pick_options
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.managers import start
from pinfold.policies.pods.qos import qos_class
from pinfold.reconcile.decision_log.node import decode_config
from pinfold.startup.preflight import setting_warnings
from pinfold.topology.discovery import policy_machine
from pinfold.topology.sysfs.reader import read_topology
from tests.topology.sysfs.sysfs_tree import regular, write_tree

SYSFS = Path(__file__).parents[2] / "fixtures/sysfs"
SIZES = {"cpu": "2", "memory": "100Mi"}


def load_config_with(tmp_path, **values):
    (tmp_path / "config.yaml").write_text(
        json.dumps({"cpuManagerPolicy": "static", "reservedSystemCPUs": "0", **values})
    )
    return load(tmp_path / "config.yaml")


def decode_pod_spec(spec, version="1.36", **container):
    containers = [{"name": "main", "resources": {"limits": SIZES}, **container}]
    manifest = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "a"},
        "spec": {"containers": containers, **spec},
    }
    return decode_manifests(json.dumps(manifest).encode(), "a", gates=FeatureGates.of({}, kubelet_version=version))


@pytest.mark.parametrize(
    ("spec", "before", "since"),
    [
        ({"resources": {}}, "BestEffort", "Guaranteed"),
        ({"resources": {"requests": SIZES}}, "Burstable", "Guaranteed"),
        ({"resources": {"requests": {"cpu": "3"}}}, "Burstable", "Guaranteed"),
        ({"resources": {"requests": SIZES}, "initContainers": [{"name": "unlimited"}]}, "Burstable", "Burstable"),
    ],
)
def test_pod_level_resources_are_defaulted_as_in_kubernetes_1_37(spec, before, since):
    pods = [decode_pod_spec(spec, version).pods[0].pod for version in ("1.36", "1.37")]
    assert [qos_class(pod, pod_level_resources=True) for pod in pods] == [before, since]


@pytest.mark.parametrize(
    ("spec", "container", "severity"),
    [
        ({"scaleDownGracePeriodSeconds": 1}, {}, "warning"),
        ({}, {"somethingNew": 1}, "warning"),
        ({}, {"resources": {"somethingNew": 1}}, "warning"),
        ({"terminationGracePeriodSecond": 1}, {}, "error"),
        ({"resourceClaims": [{"name": "cpus"}]}, {}, "note"),
    ],
)
def test_unsupported_pod_fields_produce_warning_or_note(spec, container, severity):
    assert [each.severity for each in decode_pod_spec(spec, **container).pods[0].findings] == [severity]


@pytest.mark.parametrize(("gates", "expected"), [({}, False), ({"AllBeta": True}, True), ({"AllAlpha": True}, False)])
def test_pod_level_managers_gate_defaults_to_off_in_kubelet_1_37(tmp_path, gates, expected):
    (tmp_path / "kubelet.yaml").write_text(json.dumps({"kind": "KubeletConfiguration", "featureGates": gates}))
    config = load_config_with(tmp_path, kubeletVersion="1.37", kubeletConfig=str(tmp_path / "kubelet.yaml")).config
    assert feature_gates(config)["PodLevelResourceManagers"] is expected, "named, because replay has another default"


def test_version_0_1_records_replay_with_original_feature_gate_defaults():
    assert decode_config({"cpu_policy": "static", "kubelet_version": "1.37"}).feature_gates["PodLevelResourceManagers"]


@pytest.mark.parametrize(
    ("values", "warnings"),
    [
        ({"kubeletVersion": "v1.37.2"}, 0),
        ({"kubeletVersion": "1.38"}, 0),
        ({"kubeletVersion": "1.38", "cpuManagerPolicyOptions": {"future": "true"}}, 1),
        ({"kubeletVersion": "1.39"}, 1),
        ({"kubeletVersion": "1.40", "cpuManagerPolicyOptions": {"future": "true"}}, 2),
        ({"topologyManagerPolicy": "restricted", "topologyManagerPolicyOptions": {"numa-allocation-strategy": "x"}}, 1),
        ({"topologyManagerPolicy": "restricted", "topologyManagerPolicyOptions": {"numa-score-weights": "cpu"}}, 1),
        (
            {
                "topologyManagerPolicy": "restricted",
                "topologyManagerPolicyOptions": {"numa-allocation-strategy": "none"},
            },
            0,
        ),
    ],
)
def test_newer_kubelet_versions_and_options_cause_warnings(tmp_path, values, warnings):
    loaded, machine = (
        load_config_with(tmp_path, **values),
        policy_machine(read_topology(write_tree(tmp_path, regular()))),
    )
    assert start(machine, manager_config(machine, loaded.config)).cpu is not None
    assert len(list(setting_warnings(loaded))) == warnings


@pytest.mark.parametrize("version", ["1.35", "2.0", "latest"])
def test_unsupported_kubelet_versions_are_rejected(tmp_path, version):
    with pytest.raises(ConfigError, match="or a later version"):
        load_config_with(tmp_path, kubeletVersion=version)


@pytest.mark.parametrize(("version", "expected"), [("1.37", "2-5"), ("1.38", "2,4,6,8")])
def test_distribute_cpus_across_cores_option_depends_on_kubelet_version(tmp_path, version, expected):
    options = {"distribute-cpus-across-cores": "true"}
    gates = {"CPUManagerPolicyAlphaOptions": True}
    config = load_config_with(
        tmp_path, kubeletVersion=version, cpuManagerPolicyOptions=options, featureGates=gates
    ).config
    machine = policy_machine(read_topology(SYSFS / "q-numa-splits-l3"))
    cpu, topology = start(machine, manager_config(machine, config)).cpu, machine.topology
    picked = take_cpus(topology, topology.all - CPUSet.parse("0-1"), 4, pick_options(topology, cpu.options))
    assert str(picked) == expected


def test_pods_per_core_setting_limits_pod_capacity(tmp_path):
    machine = policy_machine(read_topology(write_tree(tmp_path, regular(nodes=2))))
    assert (
        node_capacity(machine, load_config_with(tmp_path, node={"podsPerCore": 2}).config).capacity["pods"].value()
        == 16
    )
