"""The kubelet keeps its tokens while agents and plugin processes come and go. tests/e2e has the real kubelet."""

import asyncio
import os
import random
import signal
import subprocess
import sys
from itertools import count
from pathlib import Path

import grpc
import pytest

from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.parts.device_plugin.follower import keep_earlier_ids
from pinfold.parts.device_plugin.registration import RegistrationError, switch
from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.proto import deviceplugin_v1beta1_pb2_grpc as rpc
from tests.harness.forked import PINFOLD, run_pinfold
from tests.harness.waiting import wait_for_value, wait_until
from tests.parts.device_plugin.node import plugin_node, tokens

KUBELETS = pytest.mark.parametrize("tracks_sockets", [False, True], ids=["up to 1.35", "from 1.36"])


@pytest.fixture
def node(tmp_path):
    with plugin_node(tmp_path) as node:
        yield node


def start_both(node, *flags):
    """Start a process, and then an agent. That needs no handover, and is faster."""
    process = node.start_process(*flags)
    wait_until(lambda: node.kubelet.plugin)
    node.start_agent()
    node.update()
    return process


def test_kubelet_keeps_the_last_list_without_an_agent_and_after_a_reboot(node):
    with node.kubelet.running():
        process = start_both(node)
        with node.without_outage():
            node.stop_agent()
            node.start_agent()
            free = node.update()
            assert not node.agent.begin_stopping()  # so it withdraws no tokens
            node.stop_agent()
    with node.kubelet.running():
        wait_for_value(node.kubelet.healthy, {0: free})
        saved = node.directory.saved_tokens
        wait_until(
            lambda: list(api.ListAndWatchResponse.FromString(saved.read_bytes()).devices) == node.kubelet.devices
        )
    process.kill()
    process.wait()
    process = node.start_process()
    with node.kubelet.running():
        wait_for_value(node.kubelet.healthy, {0: free})
        assert node.kubelet.admit()
    node.stop_process(process)
    assert sorted(path.name for path in node.directory.path.rglob("*")) == ["pinfold", "tokens"]


@pytest.mark.long(light=True)
def test_agent_takes_over_from_a_killed_process_and_shows_its_problems(node):
    process = node.start_process()
    node.start_agent()
    node.agent.publish(tokens(9))
    wait_until(lambda: f"{node.directory.kubelet_socket}: no such socket" in str(node.agent.problem))
    with node.kubelet.running():
        node.update()
        process.kill()
        wait_until(lambda: node.kubelet.outages)
        node.update()
        assert node.kubelet.admit()
        assert node.agent.begin_stopping()


@pytest.mark.long(light=True)
def test_process_replaces_the_agent_without_an_outage(node):
    with node.kubelet.running():
        node.start_agent()
        node.update()
        with node.without_outage():
            node.start_process()
            node.wait_until_process_is_the_plugin()
            node.stop_agent()
            node.start_agent()
            node.update()


@pytest.mark.long
@KUBELETS
@pytest.mark.parametrize("seed", range(2))
def test_no_order_of_graceful_changes_and_agent_crashes_causes_an_outage(tmp_path, tracks_sockets, seed):
    chance = random.Random(seed)
    with plugin_node(tmp_path, tracks_sockets=tracks_sockets) as node, node.kubelet.running():
        process = start_both(node)
        steps = chance.sample(["surge", "surge without an agent", "restart", "restart both"], 4)
        with node.without_outage():
            for step in steps:
                if step in ("surge without an agent", "restart both"):
                    node.stop_agent()
                if step.startswith("surge"):
                    old, process = process, node.start_process()
                    node.stop_process(old)
                else:
                    process.terminate()
                if node.agent is None:
                    node.start_agent()
                node.update()
                if step.startswith("restart"):
                    assert process.wait(30) == 0
                    process = node.start_process()
                node.wait_until_process_is_the_plugin()
        node.stop_agent()
        process.kill()
        wait_for_value(lambda: node.kubelet.outages, 1)  # the kubelet still notices a failure


def register(directory, endpoint):
    with grpc.insecure_channel(f"unix:{directory}/kubelet.sock") as channel:
        request = api.RegisterRequest(version="v1beta1", endpoint=endpoint, resource_name=CPU_TOKENS)
        rpc.RegistrationStub(channel).Register(request)


@pytest.mark.long
def test_process_replaces_an_agent_that_has_registered_between_two_processes(node):
    with node.kubelet.running():
        node.directory.subdirectory.mkdir()
        with node.directory.try_lock(is_process=False):  # keeps out only the process
            node.start_process()
            (socket,) = node.directory.list_process_sockets()
            register(node.directory.path, node.directory.link_endpoint(socket))  # as the previous process does
            node.start_agent()
            node.update()
            wait_until(lambda: node.agent._server.is_registered)
        with node.without_outage():
            node.wait_until_process_is_the_plugin()
            node.stop_agent()


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("moment", [2, 4], ids=["after its registration", "after the failed one"])
def test_agent_registers_again_if_a_process_is_killed_while_it_replaces_the_agent(node, moment):
    moments = count(1)

    def kill_process():
        if next(moments) == moment:
            wait_until(lambda: node.agent.has_process)
            process.kill()
            process.wait()

    with node.kubelet.running():
        node.start_agent()
        free = node.update()
        with node.directory.try_lock(is_process=False):
            process = node.start_process()
            wait_until(lambda: node.kubelet.registrations.qsize() == 1 and node.agent.has_process)
            node.kubelet.during_registration = kill_process
        process.wait(30)
        wait_until(node.kubelet.admit)
        wait_for_value(node.kubelet.healthy, {0: free})


def test_process_registers_again_if_an_agent_has_registered_between_two_processes_and_died(node):
    with node.kubelet.running():
        node.directory.subdirectory.mkdir()
        with node.directory.try_lock(is_process=False):
            node.start_process()
            (socket,) = node.directory.list_process_sockets()
            register(node.directory.path, node.directory.link_endpoint(socket))
            node.start_agent()
            free = node.update()
            wait_until(node.directory.saved_tokens.exists)
            node.stop_agent()
            wait_until(lambda: node.kubelet.outages)
        wait_until(node.kubelet.admit)
        wait_for_value(node.kubelet.healthy, {0: free})


@pytest.mark.long
def test_earlier_stream_does_not_confirm_a_registration(node):
    with node.kubelet.running():
        node.start_agent()
        free = node.update()
        node.kubelet.lost_connections = 1
        node.directory.link_endpoint(node.directory.kubelet_socket)  # as a process does that dies at once
        node.agent.publish(tokens(free))
        wait_until(lambda: node.kubelet.outages)
        wait_until(node.kubelet.admit)


@pytest.mark.long(light=True)
@pytest.mark.parametrize("successor", ["agent", "process"])
def test_registrations_end_although_the_kubelet_notices_the_end_of_each_stream_late(node, successor):
    with node.kubelet.running():
        process = start_both(node)
        if successor == "process":
            wait_until(node.directory.saved_tokens.exists)
            node.stop_agent()
            node.start_process()
        node.kubelet.notice_seconds = 0.2
        process.kill()
        wait_until(lambda: node.kubelet.outages)
        wait_until(node.kubelet.is_settled)


def test_process_keeps_its_role_if_all_regular_files_are_deleted(node):
    with node.kubelet.running():
        start_both(node)
        node.stop_agent()
        for path in node.directory.subdirectory.iterdir():
            if not path.is_socket():
                path.unlink(missing_ok=True)
        assert node.directory.has_process()


def test_handover_registers_nothing_if_no_socket_can_be_created(node):
    """Otherwise each attempt would leave another connection of the kubelet open."""

    class FullDirectory(PluginDirectory):
        def choose_process_socket(self):
            return self.path / "missing" / "new.sock"

    with node.kubelet.running():
        node.start_agent()
        node.update()
        handover = switch(FullDirectory(node.directory.path), node.directory.agent_socket, lambda: asyncio.sleep(0))
        with pytest.raises(RegistrationError, match="cannot create a socket"):
            node.loop.run(handover)
        assert node.kubelet.registrations.qsize() == 1


@pytest.mark.long
def test_failed_handover_does_not_repeat_a_registration_that_is_intact(node):
    code = (
        "from pinfold.parts.device_plugin.directory import PluginDirectory as D; import pinfold.commands.cli;"
        "names = iter(['abcdef.sock']);"  # no later socket can be created
        "D.choose_process_socket = lambda self: self.subdirectory / next(names, 'missing/new.sock');"
        "pinfold.commands.cli.main()"
    )
    command = [sys.executable, "-c", code, "device-plugin", f"--directory={node.directory.path}", "--stop-timeout=1"]
    socket = node.directory.subdirectory / "abcdef.sock"
    registered = set()
    with node.kubelet.running(), subprocess.Popen(command) as process:
        try:
            wait_until(lambda: node.kubelet.plugin)
            node.start_agent()
            node.update()
            node.kubelet.during_registration = lambda: registered.add(
                "process" if node.directory.is_endpoint(socket) else "agent"
            )
            node.stop_process(process)
        finally:
            process.kill()
        node.update()
    # The agent can need several attempts: the late end of each stream makes the kubelet disconnect the next client.
    assert registered == {"agent"}


@pytest.mark.long(light=True)
def test_terminating_process_waits_for_a_successor_until_its_files_are_removed(node):
    with node.kubelet.running():
        process = start_both(node, "--stop-timeout=1000")
        node.agent.begin_stopping()
        with node.without_outage():
            process.terminate()
            node.update()
            node.stop_agent()
        for path in node.directory.list_process_sockets():
            path.unlink()
        assert process.wait(30) == 0


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("content", [b"", b"\xff\xff", None], ids=["empty", "damaged", "a directory"])
def test_unusable_saved_list_is_not_advertised(node, content):
    saved = node.directory.saved_tokens
    saved.parent.mkdir(parents=True)
    saved.mkdir() if content is None else saved.write_bytes(content)
    with node.kubelet.running():
        node.start_process()
        wait_until(lambda: node.kubelet.plugin)
        assert not node.kubelet.admit()
        node.start_agent()
        node.agent.publish(tokens(3))
        wait_for_value(node.kubelet.healthy, {0: 3})
        if content is None:
            wait_until(lambda: str(node.agent.problem).startswith(f"{saved}: Is a directory; after a reboot"))
        else:
            wait_until(lambda: saved.read_bytes() != content and not node.agent.problem)


def test_unusable_directory_is_named(tmp_path):
    (tmp_path / "pinfold").touch()
    done = run_pinfold("device-plugin", "--directory", tmp_path)
    assert (done.returncode, f"{tmp_path}/pinfold is not a directory" in done.stderr) == (3, True)


@pytest.mark.long(light=True)
def test_kubelet_loses_no_id_if_the_next_agent_lists_fewer(node):
    with node.kubelet.running():
        start_both(node)
        ids = {device.ID for device in node.kubelet.devices}
        node.stop_agent()
        node.start_agent()
        node.agent.publish(tokens(5)[:8])
        wait_for_value(node.kubelet.healthy, {0: 5})
        assert {device.ID for device in node.kubelet.devices} == ids


def test_ids_of_an_earlier_agent_stay_but_are_unhealthy():
    def listed(**health):
        return api.ListAndWatchResponse(devices=[api.Device(ID=name, health=value) for name, value in health.items()])

    kept = keep_earlier_ids(listed(a="Healthy", b="Healthy"), listed(a="Unhealthy", c="Healthy"))
    assert kept == listed(a="Unhealthy", c="Healthy", b="Unhealthy")


@pytest.mark.long
def test_kernel_kills_a_frozen_process(node):
    code = "import pinfold.parts.device_plugin.process as p, pinfold.commands.cli as c; p.FROZEN_SECONDS = 3; c.main()"
    command = [sys.executable, "-c", code, "device-plugin", f"--directory={node.directory.path}"]
    with node.kubelet.running(), subprocess.Popen(command) as process:
        try:
            wait_until(lambda: node.kubelet.plugin)
            process.send_signal(signal.SIGSTOP)
            assert process.wait(30) == -signal.SIGKILL
        finally:
            process.kill()


@pytest.mark.long
def test_process_needs_at_most_23_mib_of_anonymous_memory(node):
    """The mapped libraries add 21 to 26 MiB, depending on the installation. The cluster's tests check the image's total."""
    # For an unknown PINFOLD variable, the command imports the configuration to suggest a setting.
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("COV", "PINFOLD"))}
    # Every installation has bytecode. Compiling the modules would take several MiB more.
    code = "import inspect, pinfold.commands.cli, pinfold.commands.device_plugin as m; inspect.getmembers(m)"
    subprocess.run([sys.executable, "-c", code], check=True)
    command = [*PINFOLD, "device-plugin", f"--directory={node.directory.path}"]
    with node.kubelet.running(), subprocess.Popen(command, env=environment) as process:
        try:
            node.start_agent()
            for _ in range(60):
                node.update()
                assert node.kubelet.admit()
            node.wait_until_process_is_the_plugin()
            status = Path(f"/proc/{process.pid}/status").read_text()
        finally:
            process.kill()
    assert int(status.partition("RssAnon:")[2].split()[0]) <= 23 * 1024
