"""The files and annotations that pinfold 0.2.0 and 0.3.0 wrote are read completely. Never edit these fixtures."""

import json
import shutil
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.formats import state as state_file
from pinfold.checkpoints.mode import Mode, ModeFile
from pinfold.enforcement.records.late_start_record import LateStartsFile
from pinfold.isolation.host_record import HostRecordFile
from pinfold.isolation.rules.cpus import OriginalHostAffinities, SavedAffinity
from pinfold.isolation.rules.targets import IsolationTarget
from pinfold.model.cgroup_names import ContainerCgroup
from pinfold.model.devices import NodeDevices
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.state import Epoch, ResizeState
from pinfold.occupancy.annotations.admission_inputs import decode_admission_inputs, encode_admission_inputs
from pinfold.occupancy.annotations.allocations import ALLOCATIONS, decode_allocations
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.status import AgentMode, AgentStatus, ContainerPinning, PodPinning, decode_pod_status
from pinfold.occupancy.cluster.nodes import decode_published_topology
from pinfold.occupancy.delivery.epoch import ReportEpoch
from pinfold.occupancy.formats.heartbeat import Heartbeat
from pinfold.occupancy.rules.values import NodePolicies
from pinfold.parts.queues.accountant.store import AccountantStore, JournalStatus
from pinfold.parts.queues.accounting.ledger import Reservation
from pinfold.parts.queues.accounting.node_report import decode_report, encode_report
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.reconcile.late_starts import LatePinnedContainers
from pinfold.reconcile.tokens.cpu_tokens import decide_tokens
from tests.compatibility.stored import FIXTURES, as_text, assert_nothing_lost, cpus
from tests.harness.service_node import SLICE, Node
from tests.occupancy.cluster.agents import Worker

STORED = FIXTURES / "stored-0.2.0"
STORED_0_3 = FIXTURES / "stored-0.3.0"
GPU = "example.com/gpu"
BOOT_ID = "first"
REPORT_EPOCH = Epoch.parse("01a2b4a79291-96bb6be7f1ce8186")


@pytest.fixture
def stored(tmp_path):
    """A copy of the fixtures, because opening a file may rewrite it."""
    return shutil.copytree(STORED, tmp_path, dirs_exist_ok=True)


def test_state_file_has_its_allocations_and_its_infeasible_resize():
    data = (STORED / "agent/pinfold_state").read_bytes()
    state = state_file.decode(data)
    assert (list(state.pods), state.generation) == (["db", "web"], 4)
    assert (state.grants.cpu.default, state.grants.cpu.held) == (cpus("0,2-16,18-31"), cpus("1,17"))
    resize = state.pods["web"].resize
    assert resize.state is ResizeState.INFEASIBLE
    assert as_text(resize.desired.containers[0].resources.limits) == {"cpu": "750m", "memory": "64Mi"}
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(state_file.encode(state).splitlines()[1]))


def test_mode_file_keeps_a_node_paused_or_released():
    """An unknown mode counts as `paused`, so only the second file shows that the content is read."""
    assert ModeFile(STORED / "agent/mode").mode is Mode.PAUSED
    assert ModeFile(STORED / "agent-released/mode").mode is Mode.RELEASED


def test_report_epoch_exceeds_the_stored_one_even_if_the_clock_was_set_back():
    older = Epoch.parse("000000000001-0000000000000000")
    assert ReportEpoch(STORED / "agent", FileOps(), older, now_seconds=1.0).epoch > REPORT_EPOCH


def test_late_starts_file_lists_running_and_restarted_containers():
    assert LateStartsFile(STORED / "agent", FileOps(), BOOT_ID).load() == LatePinnedContainers(
        frozenset({ContainerCgroup("db", "main", "c" * 64), ContainerCgroup("cache", "main", "d" * 64)}),
        frozenset({ContainerCgroup("cache", "main")}),
    )


def test_host_isolation_file_has_every_original_affinity():
    def saved(original, written):
        return SavedAffinity(cpus(original), frozenset({cpus(written)}))

    assert HostRecordFile(STORED, STORED / "agent", BOOT_ID).load() == OriginalHostAffinities(
        saved={
            (IsolationTarget.SERVICES, "system.slice"): saved("", "0-1,4-7"),
            (IsolationTarget.SERVICES, "user.slice"): saved("1-4", "1,4"),
            (IsolationTarget.INTERRUPTS, "default"): saved("0-7", "0-1,4-7"),
            (IsolationTarget.INTERRUPTS, "24"): saved("0-7", "0-1,4-7"),
            (IsolationTarget.INTERRUPTS, "25"): saved("2", "0-1"),
            (IsolationTarget.WORKQUEUES, ""): saved("0-7", "0-1,4-7"),
        },
        irqs={"default": (), "24": ("eth0",), "25": ("eth1",), "26": ("ahci",)},
        bans={50: cpus("7")},
    )


def test_ledger_has_the_last_reservation_of_each_pod_and_no_released_one(stored):
    expected = {
        "p1": Reservation("prod/p1", "leaf", True, CPUMemory(6000, 0), CPUMemory(4000, 0), 4e9, 2, True),
        "p3": Reservation("dev/p3", "other", False, CPUMemory(1000, 2 << 30), CPUMemory(1000, 1 << 30), 4e9 + 0.5),
    }
    for _ in range(2):  # the first load rewrites the file
        with AccountantStore(stored / "accountant") as store:
            ledger, status = store.load_ledger()
        assert (ledger.reservations, status) == (expected, JournalStatus.WHOLE)


def test_accountant_reads_the_same_report_from_its_saved_copy_and_from_the_agent(stored):
    with AccountantStore(stored / "accountant") as store:
        (report,) = store.load_reports()
    sent = decode_report((STORED / "report.json").read_bytes())
    # the saved copy of 0.2.0 lacks the state and the old size of a resize, which are only displayed
    assert report == replace(
        sent, pods={uid: pod._replace(resize=ResizeState.NONE, actual=None) for uid, pod in sent.pods.items()}
    )
    assert (report.node, report.stamp, list(report.pods)) == ("worker-1", (REPORT_EPOCH, 5), ["db", "web"])
    (saved,) = STORED.glob("accountant/nodes/*.json")
    assert_nothing_lost(json.loads(saved.read_bytes()), json.loads(encode_report(report)))


def read_topology_object():
    return decode_published_topology(json.loads((STORED / "kubernetes/noderesourcetopology.json").read_bytes()))


def test_topology_object_has_the_agent_status_and_heartbeat():
    published = read_topology_object()
    assert published.error == ""
    assert published.policies == NodePolicies("static", "Static", "single-numa-node", "container")
    assert {node: zone["cpu"].free for node, zone in published.zones.items()} == {0: 0, 1: 4}
    assert published.status == AgentStatus("0.2.0", True, AgentMode.ENFORCING, "", (), True, {"Pinned": 2}, {})
    assert published.heartbeat == Heartbeat(datetime(2026, 12, 26, 23, 20, 15, tzinfo=UTC).timestamp(), 60)


def test_admission_annotation_has_the_machine_its_configuration_and_its_free_resources():
    annotation = read_topology_object().admission
    inputs = decode_admission_inputs(annotation)
    assert dict(inputs.managers.machine.topology.numa_masks) == {0: 0x0F, 1: 0xF0}
    assert (inputs.free.cpu.default, inputs.pod_count) == (cpus("0,4-7"), 3)
    assert as_text(inputs.requested) == {"cpu": "3", "memory": "2Gi"}
    assert_nothing_lost(json.loads(annotation), json.loads(encode_admission_inputs(inputs)))


def test_pod_status_annotation_has_the_allocation():
    annotations = json.loads((STORED / "kubernetes/pod-annotations.json").read_bytes())
    container = ContainerPinning("app", cpus("1-2"), cpus("0"), "applied")
    assert decode_pod_status(annotations[STATUS_ANNOTATION], "db") == PodPinning(
        PodState.PINNED, "", cpus("1-2"), cpus("0"), cpus("0"), (container,)
    )


def test_pinned_workloads_keep_their_cpus_and_can_be_resized_and_unpinned(tmp_path):
    node = Node(tmp_path)
    shutil.copytree(STORED / "pin", tmp_path, dirs_exist_ok=True)
    node.handle_dbus_call("Reload", ())
    assert node.db["Slice"] == SLICE
    with node.manager.listening(), node.agent():
        node.restart()
        node.host.agent.call("look", {})
        # Without the stored state, `db` would be admitted first and get CPUs 1-2.
        assert {name: pod["cpus"] for name, pod in node.pods().items()} == {"shop": "1", "db": "2-3"}
        assert (node.cpus(), node.pods()["db"]["enforcement"]) == ("2-3", "applied")
        node.pin(cpu="3")
        assert node.cpus() == "2-4"
        assert "memory: 1Gi" in (node.manifests / "pin-db.yaml").read_text()
        node.stop()
        node.unpin()
        node.unpin("shop", container=True)
        assert (node.pods(), node.files(), node.db["Slice"]) == ({}, {}, "system.slice")


def test_state_file_of_0_3_0_has_the_longest_names_and_an_unplaced_pod():
    data = (STORED_0_3 / "agent/pinfold_state").read_bytes()
    state = state_file.decode(data)
    pod = state.pods["uid-long"].pod
    assert (len(pod.name), len(pod.namespace)) == (253, 63)
    assert state.grants.cpu.entries == {"uid-train": {"main": cpus("8,24")}, "uid-long": {"c" * 63: cpus("9,25")}}
    assert state.pods["uid-big"].unplaced is not None
    assert_nothing_lost(json.loads(data.splitlines()[1]), json.loads(state_file.encode(state).splitlines()[1]))


def read_topology_object_of_0_3_0():
    return json.loads((STORED_0_3 / "kubernetes/noderesourcetopology.json").read_bytes())


def test_admission_annotation_of_0_3_0_has_an_entry_for_each_device():
    published = decode_published_topology(read_topology_object_of_0_3_0())
    assert (published.error, published.status.version, json.loads(published.admission)["schema"]) == ("", "0.3.0", 2)
    inputs = decode_admission_inputs(published.admission)
    devices = inputs.devices
    assert (devices.allocatable, devices.free) == ({GPU: (1,) * 50 + (2,) * 50}, {GPU: (1,) * 50 + (2,) * 49})
    assert (devices.kubelet_policy, devices.has_tokens) == ("single-numa-node", True)
    assert decode_admission_inputs(encode_admission_inputs(inputs)).devices == devices


def test_allocations_annotation_of_0_3_0_has_pinned_and_unplaced_pods():
    found = decode_allocations(read_topology_object_of_0_3_0()["metadata"]["annotations"][ALLOCATIONS])
    assert {uid: str(each.cpus) for uid, each in found.items()} == {"train": "4-5", "db": "1-3", "big": ""}
    assert [(block.size, block.nodes) for block in found["train"].memory] == [(1 << 30, 0b10)]
    assert found["big"].is_unplaced


def test_pod_status_annotation_of_0_3_0_has_the_allocation():
    annotations = json.loads((STORED_0_3 / "kubernetes/pod-annotations.json").read_bytes())
    status = decode_pod_status(annotations[STATUS_ANNOTATION], "train")
    assert (status.state, status.cpus) == (PodState.PINNED, cpus("4-5"))


def test_tokens_that_0_3_0_advertised_stay_healthy_while_they_are_assigned():
    """The kubelet stores their IDs, and after a restart rejects a pod whose devices are not healthy."""
    earlier = {each["id"]: each["numa_node"] for each in json.loads((STORED_0_3 / "tokens.json").read_bytes())}
    worker, devices = Worker(), NodeDevices(allocatable={}, tokens={"": frozenset(earlier)}, has_tokens=True)
    tokens = decide_tokens(worker.managers, worker.state, devices)
    assert earlier.items() <= {each.id: each.numa_node for each in tokens if each.is_healthy}.items()
