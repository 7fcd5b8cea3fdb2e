"""The files that pinfold 0.5.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import json
import shutil

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.pins.inhibitor_links import inhibitor_path, list_inhibitors
from pinfold.pins.services import lacks_inhibitor_check
from tests.compatibility.stored import FIXTURES, assert_nothing_lost, restore_links
from tests.harness.claim_node import APIServer, agent_of, pinned
from tests.harness.service_node import Node
from tests.harness.waiting import wait_for_value
from tests.mistakes.queue_host import FileHost, queue_object
from tests.parts.device_plugin.node import plugin_node
from tests.parts.teams.queued_host import QueuedHost, queue

STORED = FIXTURES / "stored-0.5.0"


@pytest.mark.parametrize("directory", ["claims", "evicted/state", "pin/state", "rejected/state"])
def test_state_file_loses_nothing(directory):
    data = (STORED / directory / "pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


@pytest.mark.long
def test_pods_with_claims_keep_their_cpus(tmp_path):
    shutil.copytree(STORED / "claims", tmp_path / "state")
    api = APIServer()
    api.add("far", "gpu-0", "4")  # without the stored state, it would get CPUs beside its device
    api.add("near", "gpu-0", "12")
    with agent_of(tmp_path, api) as (agent, _):
        near = pinned(agent, "near", lambda pod: pod.get("claimedDevices"))
        far = pinned(agent, "far", lambda pod: pod.get("claimedDevices"))
    assert (near["containers"][0]["cpus"], near["misaligned"]) == ("1-6,17-22", "")
    assert far["containers"][0]["cpus"] == "9-10,25-26"
    assert "on NUMA node 0, but" in far["misaligned"]


def test_rejection_stands_while_its_queue_is_missing(tmp_path):
    host = FileHost(tmp_path, failOpen=True)
    shutil.copytree(STORED / "rejected", tmp_path, dirs_exist_ok=True)
    host.save(queue_object("other"))
    host.write("new", "team", 1)  # an unusable file would make this pod wait too
    host.start()
    try:
        assert (host.sizes(), host.reasons()) == ({"db": 3, "new": 1}, {"over": "OverQueue"})
    finally:
        host.kill()


def test_evictions_file_loses_nothing(tmp_path):
    stored = STORED / "evicted/state/evictions"
    shutil.copy(stored, tmp_path)
    file = EvictionsFile(tmp_path, FileOps())
    file.save(file.load())
    assert_nothing_lost(json.loads(stored.read_bytes()), json.loads(file.path.read_bytes()))


def test_evicted_service_cannot_start_during_the_upgrade_and_returns_with_its_units(tmp_path):
    host = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    shutil.copytree(STORED / "evicted", tmp_path, dirs_exist_ok=True)
    restore_links(tmp_path, host.directory)
    asserted_path = host.directory / "evicted/pin.batch"
    assert list_inhibitors(host.directory) == {"pin.batch"}
    host.now += 60
    host.start()
    try:
        assert (host.sizes(), host.workloads.actions, asserted_path.exists()) == ({"urgent": 4}, [], True)
        host.delete("urgent")
        assert (host.sizes(), asserted_path.exists()) == ({"pin.batch": 5}, False)
        units = ("batch.service", "batch.socket", "report.service")
        assert host.workloads.actions == [("start", unit) for unit in units]
    finally:
        host.kill()


def test_plugin_advertises_the_saved_tokens_without_an_agent(tmp_path):
    with plugin_node(tmp_path) as node, node.kubelet.running():
        shutil.copytree(STORED / "device-plugins", node.directory.path, dirs_exist_ok=True)
        node.start_process()
        wait_for_value(node.kubelet.healthy, {0: 4, 1: 4})  # the fallback for the saved 3 and 4
        assert (len(node.kubelet.devices), node.kubelet.admit()) == (40, True)


def test_pins_keep_their_cpus_and_assertions_and_can_be_resized_and_unpinned(tmp_path):
    node = Node(tmp_path)
    shutil.copytree(STORED / "pin", tmp_path, dirs_exist_ok=True)
    drop_in = tmp_path / "system/db.service.d/zz-pinfold.conf"
    drop_in.write_text(drop_in.read_text().replace("/var/lib/pinfold", str(tmp_path / "state")))
    assert not lacks_inhibitor_check(drop_in, inhibitor_path(tmp_path / "state", "pin.db"))
    node.handle_dbus_call("Reload", ())
    with node.manager.listening(), node.agent():
        node.restart()
        node.host.agent.call("look", {})
        # Without the stored state, `db` would be admitted first and get CPUs 1-2.
        assert {name: pod["cpus"] for name, pod in node.pods().items()} == {"shop": "1", "db": "2-3"}
        node.pin(cpu="3")
        assert node.cpus() == "2-4"
        node.stop()
        node.unpin()
        node.unpin("shop", container=True)
        assert (node.pods(), node.files()) == ({}, {})
