"""Pods and settings of a Kubernetes version that is newer than pinfold."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.config.load import load
from pinfold.config.resolve.managers import manager_config
from pinfold.model.state import EMPTY_STATE
from pinfold.policies.admission.pod import INVALID_POD, admit_pod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import StartError, start
from pinfold.policies.pods.validation import validate_pod
from tests.harness.nodes import named, node
from tests.harness.pods import app, guaranteed, sized
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.reconciling import ROOM

SIZE = "cpu=2 memory=1Gi"
RESOURCES = st.dictionaries(
    st.sampled_from(["cpu", "memory", "hugepages-2Mi", "pids", "swap"]),
    st.sampled_from(["0", "1", "2", "1500m", "1Gi"]),
).map(lambda amounts: " ".join(f"{name}={amount}" for name, amount in amounts.items()))


def admit(pod, capacity, **settings):
    managers = node(regular(8, numa=2), feature_gates={"PodLevelResourceManagers": True}, **settings)
    return admit_pod(snapshot_of(managers, capacity, replace(EMPTY_STATE, grants=fresh(managers))), pod)


@pytest.mark.parametrize(
    "pod",
    [
        named("p", guaranteed("2"), resources=sized(SIZE, f"{SIZE} swap=1Gi")),
        named("p", app(f"{SIZE} swap=1Gi", f"{SIZE} swap=2Gi")),
    ],
    ids=["pod", "container"],
)
def test_unknown_resource_is_ignored_for_a_kubelets_pod_but_invalid_in_a_manifest(pod):
    assert len(admit(pod, None, topology_policy="best-effort", topology_scope="pod").grants.cpu.held_by("p")) == 2
    assert admit(pod, ROOM).reason == INVALID_POD


def test_pid_limit_of_a_pod_is_valid():
    assert (
        validate_pod(named("p", guaranteed("2"), resources=sized(SIZE, f"{SIZE} pids=2048")), pod_level_resources=True)
        == ()
    )


@given(st.lists(RESOURCES, min_size=6, max_size=6), st.sampled_from(["container", "pod"]))
def test_kubelets_pod_is_never_invalid(amounts, scope):
    first, second, budget = (f"{SIZE} {amounts[0]}", f"{SIZE} {amounts[1]}"), amounts[2:4], amounts[4:]
    containers = app(*first), app(*second, name="second")
    pod = named("p", *containers, resources=sized(*(f"cpu=4 memory=2Gi {text}" for text in budget)))
    result = admit(pod, None, topology_policy="best-effort", topology_scope=scope, memory_policy="Static")
    assert result.reason != INVALID_POD
    assert 0 not in result.grants.cpu.held


@pytest.mark.parametrize("key", ["cpuManagerPolicyOptions", "topologyManagerPolicyOptions"])
def test_unknown_option_of_the_kubelet_is_a_warning_and_a_misspelt_one_an_error(key, tmp_path):
    def start_with(option):
        settings = "cpuManagerPolicy: static\nreservedSystemCPUs: '0'\ntopologyManagerPolicy: restricted"
        kubelet.write_text(f"kind: KubeletConfiguration\n{settings}\n{key}: {{{option}: 'true'}}")
        loaded = load(config)
        start(machine, manager_config(machine, loaded.config))
        return loaded.warnings

    config, kubelet, machine = tmp_path / "config.yaml", tmp_path / "kubelet.yaml", node(regular(8)).machine
    config.write_text(f"kubeletConfig: {kubelet}\nnode: {{root: {tmp_path}}}")
    assert start_with("from-the-future") == (
        f"{kubelet}:5: {key}.from-the-future is ignored: not supported by this pinfold version",
    )
    with pytest.raises(StartError, match="full-pcpu-only"):
        start_with("full-pcpu-only")
