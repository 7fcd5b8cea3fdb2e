"""A running agent finds the kubelet's devices by default, and advertises its CPUs to a fake kubelet."""

import copy
import json
import signal
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from click.testing import CliRunner

from pinfold.commands.cli import cli
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from tests.harness.agents import TWO_SOCKETS
from tests.harness.device_node import ALL, GPU, NODES, cpus, default_agent, has_exclusive_cpus, pod_with_device
from tests.harness.files import copy_fixture
from tests.harness.waiting import wait_for_value, wait_until
from tests.parts.device_plugin.kubelet import DeviceManager
from tests.parts.device_plugin.node import Node as PluginNode
from tests.parts.device_plugin.node import plugin_node
from tests.podresources.kubelets import device, holding, serving
from tests.support.kube.servers import pod as listed


def doctor(node):
    result = CliRunner().invoke(cli, ["doctor", "--config", str(node.agent.directory / "config.yaml"), "-o", "json"])
    found = json.loads(result.stdout)["findings"]
    return [
        f"{each['text']} -> {each['hint']}"
        for each in found
        if (each["check"], each["level"]) == ("devices", "warning")
    ]


def explained(node, name):
    return node.agent.control.call("explain", {"pod": name})["pods"][0]["text"]


@pytest.mark.long(light=True)
def test_devices_are_used_by_default_and_a_running_pod_is_not_moved(tmp_path):
    with default_agent(tmp_path) as node:
        node.pods["old"] = pod_with_device("old")
        blind = node.until("old", has_exclusive_cpus)
        why = f"the NUMA nodes of {GPU} are unknown: cannot read the kubelet's PodResources socket {node.path}"
        assert blind["misaligned"].startswith(why)
        assert why in explained(node, "old")
        assert [str(node.path) in each for each in doctor(node)] == [True, True]

        node.resources.pods = [holding(name, device(GPU, f"gpu-{name}", numa=1)) for name in ("old", "new")]
        with serving(node.resources, node.path):
            node.pods["plain"] = listed("plain", 1, "500m")  # a change of pods triggers a poll
            known = node.until("old", lambda pod: "on NUMA node 1" in pod["misaligned"])
            assert cpus(known) == cpus(blind) <= NODES[0]
            node.pods["new"] = pod_with_device("new")
            new = node.until("new", has_exclusive_cpus)
            assert (cpus(new) <= NODES[1], new["misaligned"]) == (True, "")
            assert "without knowing where CPUs are free" in doctor(node)[0]

            node.resources.pods = []  # as from a kubelet that has just started
            asked = node.resources.asked
            del node.pods["plain"]
            wait_until(lambda: node.resources.asked > asked + 1)
            assert [node.until(name, bool)["misaligned"] for name in ("old", "new")] == [known["misaligned"], ""]


@pytest.mark.long(light=True)
def test_pod_with_a_resource_claim_is_not_shown_as_aligned(tmp_path):
    with default_agent(tmp_path) as node, serving(node.resources, node.path):
        node.pods["a"] = listed("a", 1, "2")
        node.pods["a"]["spec"]["resourceClaims"] = [{"name": "gpu", "resourceClaimName": "gpu"}]
        assert "resource claims (DRA)" in node.until("a", has_exclusive_cpus)["misaligned"]
        assert "resource claims (DRA)" in explained(node, "a")
        assert "default/a misaligned: " in doctor(node)[-1]


@pytest.mark.long
def test_devices_are_read_only_with_a_topology_policy_that_may_be_set_by_a_reload(tmp_path):
    with default_agent(tmp_path, topologyManagerPolicy="none") as node, serving(node.resources, node.path):
        node.pods["first"] = listed("first", 1, "2")
        node.until("first", has_exclusive_cpus)
        assert node.resources.asked == 0
        node.agent.config["topologyManagerPolicy"] = "restricted"
        node.agent.write_config()
        node.agent.control.call("reload", {})
        node.resources.pods = [holding("a", device(GPU, "gpu-1", numa=1))]
        node.pods["a"] = pod_with_device("a")
        assert cpus(node.until("a", has_exclusive_cpus)) <= NODES[1]


@pytest.mark.long
def test_disabled_upstream_is_reported_for_pods_with_devices(tmp_path):
    resources = {"socket": str(tmp_path / "pr.sock"), "upstream": None}
    with default_agent(tmp_path, podResources=resources) as node, serving(node.resources, node.path):
        node.pods["a"] = pod_with_device("a")
        assert "podResources.upstream is null" in node.until("a", has_exclusive_cpus)["misaligned"]
        assert node.resources.asked == 0


def admit_once_devices_are_known(node):
    """Admit a pod with 4 CPUs. It leaves room beside the devices only after the agent has read them."""
    node.pods["trigger"] = listed("trigger", 1, "500m")  # a change of pods triggers a poll
    wait_until(lambda: node.resources.asked > 1)  # the second poll begins after the first has ended
    node.pods["plain"] = listed("plain", 1, "4")
    node.until("plain", has_exclusive_cpus)


def test_plugin_advertises_free_cpus_and_registers_again_with_a_restarted_kubelet(tmp_path):
    manager = DeviceManager(tmp_path / "plugins")
    plugin = {"directory": str(manager.directory)}
    with default_agent(tmp_path, devicePlugin=plugin) as node, serving(node.resources, node.path):
        admit_once_devices_are_known(node)
        node.agent.until(lambda status: any("no such socket" in each for each in status["problems"]))
        with manager.running():
            assert manager.registrations.get(timeout=30).resource_name == CPU_TOKENS
            wait_for_value(manager.healthy, {0: 15, 1: 12})
            node.agent.until(lambda status: not status["problems"])
            request = api.AllocateRequest(container_requests=[{"devices_ids": ["0-14", "0-3"]}])
            assert len(manager.plugin.Allocate(request, timeout=10).container_responses) == 1

            tokens = [device(CPU_TOKENS, name, numa=0) for name in ("0-14", "0-3")]
            node.resources.pods = [holding("a", device(GPU, "gpu-0", numa=0), *tokens)]
            node.resources.devices = [*ALL, *tokens]
            pod = pod_with_device("a")
            for amounts in pod["spec"]["containers"][0]["resources"].values():
                amounts[CPU_TOKENS] = "2"
            node.pods["a"] = pod
            assert node.until("a", has_exclusive_cpus)["misaligned"] == ""
            assert f"{CPU_TOKENS} hints" not in explained(node, "a")
            assert Counter(each.health for each in manager.devices) == {"Healthy": 128, "Unhealthy": 32}
            assert {each.HasField("topology") for each in manager.devices if not each.topology.nodes} == {False}

        node.agent.until(lambda status: status["problems"])
        with manager.running():
            wait_for_value(manager.healthy, {0: 15, 1: 12})
            assert "cannot check that the kubelet has topologyManagerPolicy: best-effort" in doctor(node)[0]


@pytest.mark.long(light=True)
def test_cpus_of_a_pod_are_advertised_once_its_containers_have_exited_permanently(tmp_path):
    manager = DeviceManager(tmp_path / "plugins")
    config = {"devicePlugin": {"directory": str(manager.directory)}, "topologyManagerPolicy": "single-numa-node"}
    with manager.running(), default_agent(tmp_path, **config) as node, serving(node.resources, node.path):
        admit_once_devices_are_known(node)
        wait_for_value(manager.healthy, {0: 15, 1: 12})
        pod = copy.deepcopy(node.pods["plain"])
        pod["spec"]["restartPolicy"] = "OnFailure"
        for code, free in ((0, 16), (1, 12)):
            status = {"name": pod["spec"]["containers"][0]["name"], "state": {"terminated": {"exitCode": code}}}
            node.pods["plain"] = {**pod, "status": {"phase": "Running", "containerStatuses": [status]}}
            wait_for_value(manager.healthy, {0: 15, 1: free})


@pytest.mark.long
@pytest.mark.parametrize("starts_later", [False, True], ids=["before the agent", "after the agent"])
def test_process_that_runs_without_the_setting_advertises_no_free_tokens(tmp_path, starts_later):
    with ExitStack() as stack:
        root = Path(stack.enter_context(TemporaryDirectory(dir="/tmp")))  # below tmp_path, a socket's path is too long
        copy_fixture(TWO_SOCKETS, root)
        path = root / "var/lib/kubelet/device-plugins"
        path.mkdir(parents=True)
        plugin = PluginNode(path, stack)
        stack.enter_context(plugin.kubelet.running())
        process = plugin.start_process()
        plugin.start_agent()
        plugin.update()
        wait_until(plugin.directory.saved_tokens.exists)
        plugin.stop_agent()
        if starts_later:
            process.kill()
            wait_until(lambda: plugin.kubelet.outages)
        paths = {"root": str(root), "kubeletRoot": str(tmp_path / "kubelet")}
        with default_agent(tmp_path, node=paths) as node, serving(node.resources, node.path):
            if starts_later:
                plugin.start_process()
                wait_until(plugin.kubelet.healthy)
            node.pods["trigger"] = listed("trigger", 1, "500m")  # a change of pods triggers a poll
            wait_for_value(plugin.kubelet.healthy, {})
            node.agent.until(lambda status: any("runs although devicePlugin" in text for text in status["problems"]))


@pytest.mark.long
def test_plugin_registers_again_after_the_kubelet_has_hung(tmp_path):
    manager = DeviceManager(tmp_path / "plugins")
    manager.hang, configz = True, {"topologyManagerPolicy": "best-effort", "topologyManagerScope": "pod"}
    plugin = {"directory": str(manager.directory)}
    with (
        manager.running(),
        default_agent(tmp_path, configz, devicePlugin=plugin) as node,
        serving(node.resources, node.path),
    ):
        manager.registrations.get(timeout=30)
        admit_once_devices_are_known(node)
        manager.hang = False
        wait_for_value(manager.healthy, {0: 15, 1: 12})
        node.agent.until(lambda status: not status["problems"])
        warning = doctor(node)[0]
        assert "topologyManagerScope: pod, so" in warning
        assert "-> set topologyManagerPolicy: best-effort and topologyManagerScope: container in the kubelet" in warning


@pytest.mark.long
def test_every_token_is_labeled_whenever_the_agent_cannot_follow_the_pods(tmp_path):
    exact, fallback = {0: 15, 1: 12}, {0: 64, 1: 64}
    with plugin_node(tmp_path) as plugin, plugin.kubelet.running():
        process = plugin.start_process()
        config = {
            "devicePlugin": {"directory": str(plugin.directory.path)},
            "topologyManagerPolicy": "single-numa-node",
        }
        with (
            default_agent(tmp_path, {"topologyManagerPolicy": "single-numa-node"}, **config) as node,
            serving(node.resources, node.path),
        ):
            admit_once_devices_are_known(node)
            wait_for_value(plugin.kubelet.healthy, exact)

            node.agent.process.send_signal(signal.SIGSTOP)
            try:
                wait_for_value(plugin.kubelet.healthy, fallback)
            finally:
                node.agent.process.send_signal(signal.SIGCONT)
            wait_for_value(plugin.kubelet.healthy, exact)

            node.agent.process.kill()
            node.agent.process.wait()
            wait_for_value(plugin.kubelet.healthy, fallback)

            process.kill()  # so that the kubelet gets the next agent's first list, which has only the saved pods
            wait_for_value(plugin.kubelet.healthy, {})
            node.answer = lambda asked, to: to.json({}, 503)
            node.agent.start()
            assert wait_until(plugin.kubelet.healthy) == fallback
            del node.answer
            wait_for_value(plugin.kubelet.healthy, exact)
