"""The files that pinfold 0.9.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import json
import shutil

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.model.eviction import SavedUnit
from pinfold.occupancy.annotations.allocation_details import decode_allocation_details
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.pins.inhibitor_links import list_inhibitors
from pinfold.pods.desired import DesiredPod
from tests.compatibility.stored import FIXTURES, assert_nothing_lost, restore_links
from tests.harness.agents import running
from tests.parts.teams.queued_host import QueuedHost, queue
from tests.pods.sources.pods_service import Kubelet, serving
from tests.reconcile.granted_node import Node

STORED = FIXTURES / "stored-0.9.0"


def read_state(directory):
    return state_file.decode((STORED / directory / "pinfold_state").read_bytes())


@pytest.mark.parametrize("directory", ["deleted", "resized", "words", "evicted/state"])
def test_state_file_loses_nothing(directory):
    data = (STORED / directory / "pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


def test_words_of_the_annotation_become_fields():
    records = json.loads(state_file.encode(read_state("words")).splitlines()[1])["pods"]
    assert {each["uid"]: (each["obligations"], each["was_resized"], each["is_force_deleted"]) for each in records} == {
        "misaligned": (["alignment", "exclusive-cpus", "whole-cores"], False, False),
        "rebooted": (["reallocation", "resize"], False, False),
        "deleted": ([], False, True),
    }
    annotations = [each["pod"]["metadata"].get("annotations") for each in records]
    assert annotations == [None, {"pinfold.dev/unplaced": "wait"}, None]


def test_allocation_details_say_which_waiting_pod_was_resized():
    waiting = decode_allocation_details((STORED / "kubernetes/allocation-details.json").read_text()).waiting
    facts = {uid: (record.was_resized, dict(record.pod.annotations)) for uid, record in waiting.items()}
    assert facts == {"short": (True, {}), "waits": (False, {})}


def test_clients_of_an_eviction_get_their_own_field(tmp_path):
    shutil.copy(STORED / "evicted/state/evictions", tmp_path)
    file = EvictionsFile(tmp_path, FileOps())
    (eviction,) = file.load()
    assert eviction.clients == (SavedUnit("web.service", was_enabled=True), SavedUnit("report.service"))
    file.save([eviction])
    saved = json.loads(file.path.read_bytes())
    assert (saved["schema"], saved["evictions"][0]["idleUnits"], file.read()) == (2, ["backup.service"], (eviction,))


def test_agent_converts_the_links_of_an_evicted_service_which_later_returns(tmp_path):
    host = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    shutil.copytree(STORED / "evicted", tmp_path, dirs_exist_ok=True)
    restore_links(tmp_path, host.directory)
    host.now += 60
    host.start()
    try:
        shutil.rmtree(tmp_path / "installed")
        assert (list_inhibitors(host.directory), host.workloads.actions) == ({"pin.batch"}, [])
        assert [path.name for path in host.directory.iterdir() if path.is_symlink()] == ["installed_program"]
        host.delete("urgent")
        assert (list_inhibitors(host.directory), host.workloads.actions) == (set(), [("start", "batch.service")])
    finally:
        host.kill()


def test_only_the_pods_whose_sizes_have_changed_count_as_resized():
    """`again` has the word `resized`, `withdrawn` has `not-resized`, and `grown` needs neither."""
    records = read_state("resized").pods.values()
    assert {record.pod.name for record in records if record.was_resized} == {"grown", "again"}


def test_pod_that_was_deleted_by_force_is_remembered_until_it_has_stopped():
    node = Node()
    node.state = read_state("deleted")
    facts = {uid: (record.was_resized, record.is_force_deleted) for uid, record in node.state.pods.items()}
    assert facts == {"old": (True, True), "new": (False, False)}
    node.pods["new"] = DesiredPod(node.state.pods["new"].pod, "kubelet", running="app")
    node.reconcile(alive=frozenset({("old", "")}), deleted=("old",))
    assert node.state.pods["old"].may_have_lost_cpus  # so it gets its CPU limit back
    node.reconcile(deleted=("old",))
    assert (list(node.state.pods), node.cpus) == (["new"], "new/app=4-7 shared=0-3")


def test_pods_keep_their_cpus_after_resizes_and_a_reordered_admission(tmp_path):
    shutil.copytree(STORED / "resized", tmp_path / "state", ignore=shutil.ignore_patterns("pods.json"))
    kubelet = Kubelet()
    kubelet.add(*json.loads((STORED / "resized/pods.json").read_bytes()))
    config = {
        "reservedSystemCPUs": "0,16",
        "topologyManagerPolicy": "single-numa-node",
        "sources": {"manifests": None, "pods": {"socket": str(tmp_path / "pods.sock")}},
    }
    with serving(tmp_path / "pods.sock", kubelet), running(tmp_path, **config) as agent:
        pods = agent.until(lambda status: status["ready"])["pods"]
    assert {pod["name"]: pod["containers"][-1]["cpus"] for pod in pods if not pod["unplaced"]} == {
        "grown": "1,5,17,21",
        "withdrawn": "2,18",
        "again": "3",
        "plain": "4,20",
        "reordered": "8-13,24-29",
    }
    assert [pod["name"] for pod in pods if pod["unplaced"] or pod["degraded"]] == ["waits"]
