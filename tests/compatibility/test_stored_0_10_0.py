"""The files that pinfold 0.10.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import hashlib
import json
import shutil

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.config.resolve.kubelet.partitions import read_saved_partitions
from pinfold.config.schema import Config
from pinfold.daemon.evictions.history import load_history, save_history
from pinfold.enforcement.records.late_start_record import LateStartsFile
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.occupancy.annotations.allocation_details import decode_allocation_details
from pinfold.occupancy.annotations.status import decode_pod_status, encode_pod_status
from pinfold.parts.queues.rules.options import QueueOptions
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.pins.inhibitor_links import list_inhibitors
from pinfold.pins.stop_guards import list_guards, list_missing_guards
from tests.compatibility.stored import FIXTURES, assert_nothing_lost, cpus, restore_links
from tests.harness.agents import running
from tests.parts.teams.queued_host import QueuedHost, queue
from tests.pods.sources.pods_service import Kubelet, serving

STORED = FIXTURES / "stored-0.10.0"


def read_json(name):
    return json.loads((STORED / name).read_bytes())


@pytest.mark.parametrize("directory", ["deleted", "resized", "evicted/state"])
def test_state_file_loses_nothing(directory):
    data = (STORED / directory / "pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


def test_pods_keep_their_cpus_after_applied_fractional_and_waiting_resizes(tmp_path):
    shutil.copytree(STORED / "resized", tmp_path / "state", ignore=shutil.ignore_patterns("pods.json"))
    kubelet = Kubelet()
    kubelet.add(*read_json("resized/pods.json"))
    config = {
        "reservedSystemCPUs": "0,16",
        "topologyManagerPolicy": "single-numa-node",
        "memoryManagerPolicy": "Static",
        "reservedMemory": [{"numaNode": 0, "limits": {"memory": "100Mi"}}],
        "sources": {"manifests": None, "pods": {"socket": str(tmp_path / "pods.sock")}},
    }
    with serving(tmp_path / "pods.sock", kubelet), running(tmp_path, **config) as agent:
        pods = agent.until(lambda status: status["ready"])["pods"]
    pool = "0,2,6-16,18,22-31"
    assert {pod["name"]: pod["containers"][0]["cpus"] for pod in pods if not pod["unplaced"]} == {
        "grown": "1,5,17,21",
        "fraction": pool,
        "short": "3,19",
        "shared": pool,
        "preferring": "4,20",
    }
    assert [pod["name"] for pod in pods if pod["unplaced"] or pod["degraded"]] == ["short", "waits"]


def test_evictions_file_loses_nothing(tmp_path):
    shutil.copy(STORED / "evicted/state/evictions", tmp_path)
    file = EvictionsFile(tmp_path, FileOps())
    file.save(file.load())
    assert_nothing_lost(read_json("evicted/state/evictions"), json.loads(file.path.read_bytes()))


def test_evicted_service_stays_stopped_without_the_earlier_installation_and_later_returns(tmp_path):
    host = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    shutil.copytree(STORED / "evicted", tmp_path, dirs_exist_ok=True)
    restore_links(tmp_path, host.directory)
    assert list_inhibitors(host.directory) == {"pin.batch"}
    host.now += 60
    host.start()
    try:
        shutil.rmtree(tmp_path / "installed")
        assert (list_inhibitors(host.directory), host.workloads.actions) == ({"pin.batch"}, [])
        host.delete("urgent")
        assert (list_inhibitors(host.directory), host.workloads.actions) == (set(), [("start", "batch.service")])
    finally:
        host.kill()


def test_container_whose_threads_have_not_followed_is_remembered():
    late = LateStartsFile(STORED / "late", FileOps(), "this-boot").load()
    container = ContainerCgroup("db", "app", "c" * 64)
    assert (late.behind, late.running) == ({container: cpus("1-2")}, {container})


def test_eviction_history_loses_nothing(tmp_path):
    save_history(tmp_path, FileOps(), load_history(STORED / "history", FileOps()))
    assert_nothing_lost(read_json("history/eviction_history"), json.loads((tmp_path / "eviction_history").read_bytes()))


def test_saved_workload_partitions_apply():
    values = {"state": {"directory": str(STORED / "partitions")}, "sources": {"apiserver": {}}}
    assert read_saved_partitions(Config.model_validate(values)) == {"management"}


def test_status_annotation_loses_nothing():
    pinning = decode_pod_status((STORED / "kubernetes/status.json").read_text(), "db")
    assert_nothing_lost(read_json("kubernetes/status.json"), json.loads(encode_pod_status("db", pinning)))


def test_allocation_details_say_which_waiting_pod_was_resized():
    waiting = decode_allocation_details((STORED / "kubernetes/allocation-details.json").read_text()).waiting
    assert {uid: record.was_resized for uid, record in waiting.items()} == {"short": True, "waits": False}


def test_stop_guards_are_recognized_as_pinfolds_own():
    directory = STORED / "guards"
    assert list_missing_guards(directory, ["pinfold.slice", "pinfold-pin.db.slice"]) == []
    assert set(list_guards(directory)) == {path for path in directory.rglob("*") if path.is_file()}


def test_options_have_the_text_that_is_hashed_into_saved_evictions():
    """Otherwise, an upgrade would look like a change of the queues. The value is from 0.10.0."""
    assert hashlib.sha256(repr(QueueOptions()).encode()).hexdigest()[:16] == "fca6cc4ba54efacd"
