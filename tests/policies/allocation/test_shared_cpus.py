"""The CPUs of the containers that have no allocation."""

from dataclasses import replace

import pytest

from pinfold.enforcement.target import EnforcementTarget, compute_cgroup_intents
from pinfold.explain.display.explanation import explain
from pinfold.model.cgroup_names import ContainerCgroup, PodCgroup
from pinfold.model.cpuset import CPUSet
from pinfold.occupancy.annotations.runtime_status import AgentRuntimeStatus
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import policy_in_force
from pinfold.status.formats.status_json import encode_status
from tests.harness.nodes import named
from tests.harness.pods import app, init, sidecar
from tests.harness.snapshots import snapshot_of
from tests.policies.cpu_machines import regular
from tests.reconcile.granted_node import Node
from tests.reconcile.resizing import capacity


def sizes(cpus):
    return (f"cpu={cpus} memory=1Gi",) * 2


def run(*pods, **config):
    node = Node("none", regular(8), **config)
    node.state = replace(node.state, policy=policy_in_force(node.managers, node.managers.config))
    for pod in pods:
        node.pods[pod.uid] = DesiredPod(pod, "kubelet", running="app")
        node.reconcile()
    return node


def find_cpusets(node, uid, name):
    """Return the container's CPUs in its cgroup, in `status` and in `explain`."""
    intents = compute_cgroup_intents(EnforcementTarget(node.state, node.managers.machine))
    cpus = intents.of(ContainerCgroup(uid, name)).settings.cpus
    assert cpus <= intents.of(PodCgroup(uid)).settings.cpus
    (status,) = (
        pod for pod in encode_status(node.state, node.managers, AgentRuntimeStatus())["pods"] if pod["uid"] == uid
    )
    explained = explain(snapshot_of(node.managers, capacity("cpu=8"), node.state), node.state.pods[uid].pod)
    shown = [each["cpus"] for pod in (status, explained.encoded) for each in pod["containers"] if each["name"] == name]
    return [str(cpus), *shown]


SETUP, FRACTION = init(*sizes(4), "setup"), app(*sizes("4500m"))


@pytest.mark.parametrize(
    ("containers", "name", "expected"),
    [
        pytest.param([SETUP, FRACTION], "app", "0-7", id="app container"),
        pytest.param([SETUP, sidecar(*sizes("100m"), "proxy"), FRACTION], "proxy", "0-7", id="later sidecar"),
        pytest.param([sidecar(*sizes("100m"), "proxy"), SETUP, FRACTION], "proxy", "0,5-7", id="earlier sidecar"),
        pytest.param([SETUP, init(*sizes("100m"), "more"), FRACTION], "more", "0,5-7", id="other init container"),
        pytest.param([SETUP, app(*sizes(1)), app(*sizes("100m"), "log")], "log", "0,2-7", id="beside an exclusive one"),
    ],
)
def test_cgroup_status_and_explain_agree_on_the_cpus_of_a_shared_container(containers, name, expected):
    node = run(named("db", *containers), named("web", app(*sizes("500m"))))
    assert find_cpusets(node, "db", name) == [expected] * 3
    assert find_cpusets(node, "db", "debug") == ["0,5-7"]
    assert find_cpusets(node, "web", "app") == ["0,5-7"] * 3


def test_container_keeps_its_cpus_when_it_is_resized_to_a_fraction():
    node = run(named("db", SETUP, app(*sizes(4))), named("db", SETUP, FRACTION))
    assert (node.cpus, find_cpusets(node, "db", "app")) == ("db/setup=1-4 shared=0,5-7", ["0-7"] * 3)


def test_container_that_lacks_cpus_also_uses_those_of_the_init_container():
    node = run(named("db", SETUP, app(*sizes(1))), named("job", app(*sizes(3))), named("db", SETUP, app(*sizes(5))))
    assert (node.mark("db"), find_cpusets(node, "db", "app")[0]) == ("ResizeDoesNotFit", "0-4")


def test_isolated_cpus_of_an_init_container_are_not_shared():
    node = run(named("db", SETUP, FRACTION))
    node.managers = replace(node.managers, machine=replace(node.managers.machine, isolated=CPUSet.parse("1-4")))
    assert find_cpusets(node, "db", "app") == ["0,5-7"] * 3


def test_platform_pod_is_shown_on_the_reserved_cpus():
    dns = replace(named("dns", app("memory=70Mi")), annotations={"target.workload.openshift.io/management": "{}"})
    node = run(dns, reserved="0-3", cpu_options={"strict-cpu-reservation": "true"})
    assert find_cpusets(node, "dns", "app") == ["0-3"] * 3
