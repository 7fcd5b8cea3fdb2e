"""The files and annotations that pinfold 0.4.0 wrote are read completely, and keep their meaning. Never edit these fixtures."""

import json
import shutil

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS, DropIns
from pinfold.enforcement.rules.systemd_units import assignments_of
from pinfold.model.cgroup_settings import Settings
from pinfold.model.devices import NodeDevices
from pinfold.model.state import ResizeState
from pinfold.occupancy.annotations.admission_inputs import decode_admission_inputs, encode_admission_inputs
from pinfold.occupancy.annotations.allocation_details import decode_allocation_details
from pinfold.occupancy.annotations.allocations import decode_allocations
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.status import decode_pod_status
from pinfold.occupancy.cluster.nodes import decode_published_topology
from pinfold.parts.queues.accounting.node_report import decode_report
from pinfold.parts.queues.rules.charge import NANO, NO_AMOUNTS
from pinfold.parts.teams.evictions_file import EvictionsFile
from pinfold.policies.pods.cpu_preferences import granted_preferences
from pinfold.reconcile.decision_log.records import with_core_facts
from pinfold.reconcile.tokens.cpu_tokens import CPUToken, decide_tokens
from pinfold.support.parsing.fields import Field
from tests.compatibility.stored import FIXTURES, as_text, assert_nothing_lost, cpus
from tests.harness.service_node import Node
from tests.occupancy.cluster.agents import Worker
from tests.parts.teams.queued_host import QueuedHost, queue

STORED = FIXTURES / "stored-0.4.0"
GPU = "example.com/gpu"


def read_json(path):
    return json.loads((STORED / path).read_bytes())


def read_node_annotation(name):
    return read_json("kubernetes/noderesourcetopology.json")["metadata"]["annotations"][f"pinfold.dev/{name}"]


@pytest.mark.parametrize("directory", ["agent", "evicting/state", "pin/state"])
def test_state_file_loses_nothing(directory):
    data = (STORED / directory / "pinfold_state").read_bytes()
    again = state_file.encode(state_file.decode(data))
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(again.splitlines()[1]))


def test_state_file_has_the_queues_and_the_granted_preferences():
    state = state_file.decode((STORED / "agent/pinfold_state").read_bytes())
    pods = {}
    for uid, record in state.pods.items():
        preferences = str(granted_preferences(record.pod))
        pods[record.pod.name] = record.pod.labels["kai.scheduler/queue"], preferences, state.grants.cpu.held_by(uid)
    assert pods == {
        "solver": ("research", "one-thread-per-core,numa-node=1", cpus("8-9,24-25")),
        "urgent": ("prod", "whole-cores", cpus("1-6,17-22")),
    }


@pytest.mark.parametrize(("directory", "phase"), [("agent", "waiting"), ("evicting/state", "stopping")])
def test_evictions_file_loses_nothing(tmp_path, directory, phase):
    shutil.copy(STORED / directory / "evictions", tmp_path)
    file = EvictionsFile(tmp_path, FileOps())
    (eviction,) = file.load()
    assert (eviction.pod, eviction.reclaimer, eviction.phase) == ("default/batch", "default/urgent", phase)
    file.save([eviction])
    assert_nothing_lost(read_json(f"{directory}/evictions"), json.loads(file.path.read_bytes()))


def test_eviction_in_progress_keeps_its_grace_period_and_its_service_is_started_again(tmp_path):
    host = QueuedHost(tmp_path, queue("prod", 4, priority=200), queue("research", 3))
    shutil.copytree(STORED / "evicting", tmp_path, dirs_exist_ok=True)
    host.workloads.running.add("pin.batch")
    host.now += 40  # of the victim's 60 seconds
    host.start()
    try:
        host.wait(15)
        assert (host.workloads.actions, host.sizes()) == ([], {"pin.batch": 5})
        host.wait(10)
        assert (host.workloads.actions, host.sizes()) == ([("kill", "batch")], {"urgent": 4})
        host.delete("urgent")
        assert (host.workloads.actions[1:], host.sizes()) == ([("start", "batch.service")], {"pin.batch": 5})
    finally:
        host.kill()


def test_report_has_the_admitted_and_the_waiting_pods():
    assert read_json("report.json")["schema"] == 2
    report = decode_report((STORED / "report.json").read_bytes())
    pods = {}
    for pod in report.pods.values():
        pods[pod.name] = pod.queue, pod.preemptible, pod.allocated.cpu / NANO, pod.requested.cpu / NANO
    assert pods == {
        "solver": ("research", None, 4, 4),
        "urgent": ("prod", None, 12, 12),
        "batch": ("research", True, 0, 20),
        "over": ("prod", None, 0, 2),
    }
    assert (report.node, report.claims) == ("worker-1", {})


def test_report_has_the_claim_of_a_pod_that_awaits_its_queue():
    (claim,) = decode_report((STORED / "report-with-claim.json").read_bytes()).claims.values()
    assert (claim.name, claim.queue, claim.allocated, claim.requested.cpu) == ("asks", "prod", NO_AMOUNTS, 2 * NANO)


def test_admission_annotation_counts_the_devices_of_each_numa_node():
    published = decode_published_topology(read_json("kubernetes/noderesourcetopology.json"))
    assert (published.error, published.status.version, json.loads(published.admission)["schema"]) == ("", "0.4.0", 3)
    inputs = decode_admission_inputs(published.admission)
    devices = inputs.devices
    assert (devices.allocatable, devices.free) == ({GPU: (1,) * 50 + (2,) * 50}, {GPU: (1,) * 49 + (2,) * 50})
    assert_nothing_lost(json.loads(published.admission), json.loads(encode_admission_inputs(inputs)))


def test_allocation_details_have_the_devices_the_reservation_and_the_waiting_pods():
    details = decode_allocation_details(read_node_annotation("allocation-details"))
    assert details.devices == {"train": {"app": {GPU: (1,)}}}
    (reservation,) = details.reservations
    assert (reservation.pod, reservation.cpus, reservation.memory) == ("grows", cpus("7"), {1: 1 << 30})
    grows, waits = details.waiting["grows"], details.waiting["waits"]
    assert (grows.resize.state, details.grants.cpu.held_by("grows")) == (ResizeState.DEFERRED, cpus("4-5"))
    assert as_text(grows.resize.desired.containers[0].resources.limits) == {"cpu": "4", "memory": "2Gi"}
    assert waits.unplaced.reason == "TopologyAffinityError"
    assert waits.pod.annotations == {"pinfold.dev/cpu-preferences": "whole-cores"}


def test_allocation_details_have_the_core_types():
    facts = Field(json.loads(read_node_annotation("allocation-details")))["machine"]
    machine = with_core_facts(Worker().managers.machine, facts)
    assert machine.core_types == {"performance": cpus("0-3"), "efficiency": cpus("4-7")}


def test_allocations_and_pod_status_annotations_have_the_exclusive_cpus():
    allocations = decode_allocations(read_node_annotation("allocations"))
    held = {uid: str(allocation.cpus) for uid, allocation in allocations.items()}
    assert held == {"train": "1-3", "grows": "4-5", "small": "6", "waits": ""}
    status = decode_pod_status(read_json("kubernetes/pod-annotations.json")["pinfold.dev/status"], "train")
    assert (status.state, status.cpus) == (PodState.PINNED, cpus("1-3"))


def test_no_token_disappears_and_assigned_tokens_stay_healthy_on_their_numa_node():
    """The kubelet crashes if an ID that it assigns disappears, and after a restart rejects pods with unhealthy devices."""
    earlier = [CPUToken(**token) for token in read_json("tokens.json")]
    assigned = {token.id: int(token.id[0]) for token in earlier if token.is_healthy}
    worker = Worker()

    def advertise(ids):
        devices = NodeDevices(allocatable={}, tokens={"": frozenset(ids)}, has_tokens=True)
        return decide_tokens(worker.managers, worker.state, devices)

    assert {token.id for token in earlier} <= {token.id for token in advertise(())}
    assert {token.id: token.numa_node for token in advertise(assigned) if token.is_healthy}.items() >= assigned.items()


@pytest.fixture
def drop_ins(tmp_path):
    """The directory with the drop-ins of a running scope."""
    directory = shutil.copytree(STORED / "drop-ins", tmp_path / TRANSIENT_UNITS / "app.scope.d")
    directory.with_name("app.scope").touch()
    return directory


def test_drop_ins_are_replaced(tmp_path, drop_ins):
    """A file that stayed beside a new one could override it at the next daemon-reload."""
    before = set(drop_ins.iterdir())
    DropIns(tmp_path).store("app.scope", assignments_of(Settings(cpus("4"), 0b1, 50_000)))
    assert set(drop_ins.iterdir()) == before
    assert (drop_ins / "50-AllowedCPUs.conf").read_text().endswith("AllowedCPUs=4\n")


def test_drop_ins_are_removed_after_their_scope_has_stopped(tmp_path, drop_ins):
    DropIns(tmp_path).remove_orphans(())
    assert len(list(drop_ins.iterdir())) == 3
    drop_ins.with_name("app.scope").unlink()
    DropIns(tmp_path).remove_orphans(())
    assert not drop_ins.exists()


def test_pins_keep_their_cpus_queues_and_preferences_and_can_be_resized_and_unpinned(tmp_path):
    node = Node(tmp_path)
    shutil.copytree(STORED / "pin", tmp_path, dirs_exist_ok=True)
    node.handle_dbus_call("Reload", ())
    with node.manager.listening(), node.agent():
        node.restart()
        node.host.agent.call("look", {})
        # Without the stored state, `db` would be admitted first and get CPUs 1-2.
        assert {name: pod["cpus"] for name, pod in node.pods().items()} == {"shop": "1", "db": "2-3"}
        assert (node.cpus(), node.pods()["db"]["enforcement"]) == ("2-3", "applied")
        node.pin(cpu="3")
        assert node.cpus() == "2-4"
        manifest = (node.manifests / "pin-db.yaml").read_text()
        for kept in ("queue: research", "preemptibility: preemptible", "cpu-preferences: whole-cores,numa-node=0"):
            assert kept in manifest
        assert "memory" not in manifest
        node.stop()
        node.unpin()
        node.unpin("shop", container=True)
        assert (node.pods(), node.files(), node.db["Slice"]) == ({}, {}, "system.slice")
