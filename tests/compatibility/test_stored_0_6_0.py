"""The files that pinfold 0.6.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import json
import shutil

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.enforcement.records.late_start_record import LateStartsFile
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.eviction import SavedUnit
from pinfold.model.state import Obligation
from pinfold.parts.teams.evictions_file import EvictionsFile
from tests.compatibility.stored import FIXTURES, assert_nothing_lost, cpus
from tests.harness.agents import TWO_SOCKETS, Agent, launched
from tests.harness.waiting import wait_for_value
from tests.parts.device_plugin.node import plugin_node
from tests.parts.teams.queued_host import QueuedHost, queue
from tests.pods.sources.pods_service import Kubelet, serving
from tests.support.kube.servers import pod

STORED = FIXTURES / "stored-0.6.0"


def build_agent(directory):
    """Return an agent with the stored state, and the configuration that produced it."""
    shutil.copytree(STORED / "agent", directory / "state")
    config = {
        "node": {"root": str(TWO_SOCKETS), "kubeletRoot": str(directory / "kubelet")},
        "reservedSystemCPUs": "0,16",
        "sources": {"manifests": None, "pods": {"socket": str(directory / "pods.sock")}},
        "cpuManagerPolicyOptions": {"full-pcpus-only": "true"},
        "topologyManagerPolicy": "single-numa-node",
        "topologyManagerPolicyOptions": {"numa-allocation-strategy": "least-allocated"},
    }
    return Agent(directory, config)


@pytest.mark.parametrize("directory", ["agent", "evicted/state"])
def test_state_file_loses_nothing(directory):
    data = (STORED / directory / "pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


def test_obligations_are_read():
    state = state_file.decode((STORED / "agent/pinfold_state").read_bytes())
    assert state.pods["uid-db"].obligations == {Obligation.EXCLUSIVE_CPUS, Obligation.WHOLE_CORES, Obligation.RESIZE}


def test_spread_and_predicted_pods_keep_their_cpus_and_a_waiting_resize_ends(tmp_path):
    kubelet = Kubelet()
    kubelet.add(pod("db", 2, "8"), pod("spread", cpu="2"), pod("predicted", cpu="10"))
    with serving(tmp_path / "pods.sock", kubelet), launched(build_agent(tmp_path)) as agent:
        assert agent.until(lambda status: status["ready"])["pods"][0]["degraded"]
        assert agent.cpus() == {"db": "1-2,17-18", "spread": "8,24", "predicted": "3-7,19-23"}
        kubelet.remove("uid-predicted")
        agent.until(lambda status: not status["pods"][0]["degraded"])
        assert cpus(agent.cpus()["db"]) == cpus("1-4,17-20")


def test_recovery_stays_a_problem(tmp_path):
    agent = build_agent(tmp_path)
    note = STORED / "recovered/pinfold_state.recovery"
    shutil.copy(note, agent.state)
    with serving(tmp_path / "pods.sock", Kubelet()), launched(agent):
        problems = agent.until(lambda status: status["ready"])["problems"]
    assert note.read_text().strip() in " ".join(problems)


def test_evictions_file_keeps_its_clients(tmp_path):
    stored = STORED / "evicted/state/evictions"
    shutil.copy(stored, tmp_path)
    file = EvictionsFile(tmp_path, FileOps())
    (eviction,) = file.load()
    assert (eviction.clients, eviction.idle_units) == (
        (SavedUnit("web.service", True), SavedUnit("report.service")),
        (),
    )
    file.save([eviction])
    assert file.read() == (eviction,)
    old = json.loads(stored.read_bytes())
    old["evictions"][0]["idleUnits"] = []  # it has only the clients
    assert_nothing_lost(old, json.loads(file.path.read_bytes()))


def test_evicted_service_returns(tmp_path):
    host = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    shutil.copytree(STORED / "evicted", tmp_path, dirs_exist_ok=True)
    host.now += 60
    host.start()
    try:
        assert (host.sizes(), host.workloads.actions) == ({"urgent": 4}, [])
        host.delete("urgent")
        assert (host.sizes(), host.workloads.actions) == ({"pin.batch": 5}, [("start", "batch.service")])
    finally:
        host.kill()


def test_init_container_that_started_unpinned_is_remembered():
    late = LateStartsFile(STORED / "late", FileOps(), "this-boot").load()
    assert late.running == {ContainerCgroup("job", "setup", "d" * 64)}


def test_plugin_advertises_the_saved_fallback_without_an_agent(tmp_path):
    with plugin_node(tmp_path) as node, node.kubelet.running():
        shutil.copytree(STORED / "device-plugins", node.directory.path, dirs_exist_ok=True)
        node.start_process()
        wait_for_value(node.kubelet.healthy, {0: 64})  # the agent's last list had 2
        assert node.kubelet.admit()
