"""CRI-O's high-performance hooks, which read and change the cpuset in a container's spec."""

from dataclasses import replace

import pytest

from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.policies.pods.foreign_annotations import describe_ignored_annotations
from pinfold.proto import nri_v1alpha1_pb2 as nri
from tests.harness.start_gate import ID, gated, request
from tests.policies.nodes import pod

SHARING = replace(pod("dpdk", cpu="1"), annotations={"cpu-shared.crio.io/app": "enable"})


def start(node, listed, shared):
    """Start a container as CRI-O does. Return its cgroup, its exclusive CPU, and the request with its spec."""
    node.list_pod(listed)
    started = request(listed.uid, pod_sandbox_id="p" * 64)
    created = nri.CreateContainerResponse.FromString(node.runtime.call("CreateContainer", started).payload)
    own = created.adjust.linux.resources.cpu.cpus
    started.container.linux.resources.cpu.cpus = f"{own},{shared}"
    group = node.create_cgroup(listed.uid)
    node.runtime.call("StartContainer", started)
    return group, int(own), started


def cpus(node, group):
    node.daemon.call("look", {})
    return node.kernel.read(group / "cpuset.cpus.effective")


def test_shared_cpus_stay_through_an_update_unless_they_are_another_pods(tmp_path):
    with gated(tmp_path, name="cri-o") as node:
        group, own, started = start(node, SHARING, "0-1")  # db has CPU 1
        assert (cpus(node, group), own > 1) == (f"0,{own}", True)
        (update,) = nri.UpdateContainerResponse.FromString(node.runtime.call("UpdateContainer", started).payload).update
        assert update.linux.resources.cpu.cpus == f"0,{own}"
        (status,) = (entry for entry in node.daemon.call("status", {})["pods"] if entry["uid"] == "dpdk")
        assert (status["notApplied"], status["startedUnpinned"]) == ("", "")
        again = nri.CreateContainerResponse.FromString(node.runtime.call("CreateContainer", started).payload)
        assert again.adjust.linux.resources.cpu.cpus == str(own)  # the hooks treat all of these as exclusive


def test_container_without_the_annotation_gets_only_its_own_cpus(tmp_path):
    with gated(tmp_path, name="cri-o") as node:
        group, own, _ = start(node, pod("dpdk", cpu="1"), "0")
        assert cpus(node, group) == str(own)


@pytest.mark.parametrize("is_in_spec", [True, False])
def test_restarted_agent_keeps_the_cpus_that_the_spec_confirms(tmp_path, is_in_spec):
    def restore(node):
        node.kubelet.pods.append(SHARING)
        node.kubelet.instances = node.cgroups.kubelet.listed = {ID: ContainerCgroup("dpdk", "app")}
        node.kernel.write(node.create_cgroup("dpdk") / "cpuset.cpus", f"0,{own}")

    with gated(tmp_path, name="cri-o") as node:
        group, own, started = start(node, SHARING, "0")
    with gated(tmp_path, name="cri-o", connect=False, prepare=restore) as node:
        assert cpus(node, group) == f"0,{own}"
        if not is_in_spec:
            started.container.linux.resources.cpu.cpus = ""
        listed = nri.SynchronizeRequest(pods=[started.pod], containers=[started.container])
        node.runtime.shake_hands(listed, timeout_millis=60_000)
        assert cpus(node, group) == (f"0,{own}" if is_in_spec else str(own))


@pytest.mark.parametrize("cpu", ["2", "500m"])
@pytest.mark.parametrize("annotations", [{"irq-load-balancing.crio.io": "disable"}, {}])
def test_resize_warns_that_the_interrupts_are_not_moved(tmp_path, cpu, annotations):
    with gated(tmp_path, name="cri-o") as node:
        for size in ("1", cpu):
            node.list_pod(replace(pod("dpdk", cpu=size), annotations=annotations), running="app")
        assert [event.reason for event in node.events].count("InterruptsNotMoved") == len(annotations)
    assert len(list(describe_ignored_annotations(replace(SHARING, annotations=annotations)))) == len(annotations)
