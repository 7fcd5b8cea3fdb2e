"""Tests that import and export preserve allocations, and report what the checkpoints cannot store."""

from dataclasses import replace

import pytest

from pinfold.checkpoints.formats.kubelet.allocated_pods import allocations, read_allocated_pods
from pinfold.checkpoints.formats.kubelet.checksum import CheckpointError
from pinfold.checkpoints.formats.kubelet.cpu_manager import (
    CPUVersion,
    cpu_state,
    read_cpu_checkpoint,
    write_cpu_checkpoint,
)
from pinfold.checkpoints.formats.kubelet.handover import Forms, export, forms_for, read_files, record_pods
from pinfold.checkpoints.formats.kubelet.memory_manager import MemoryVersion, memory_state, read_memory_checkpoint
from pinfold.model.cpuset import CPUSet
from pinfold.model.state import (
    CPUState,
    Epoch,
    Grants,
    MemoryBlock,
    MemoryState,
    PodProblem,
    PodRecord,
    PolicyInForce,
    Resize,
    ResizeState,
    State,
)
from pinfold.pods.formats.pods import decode_pod
from pinfold.policies.memorymanager.static import fresh_machine_state
from pinfold.policies.memorymanager.tables import count
from tests.policies.nodes import GIB, cpus, machine, managers, pod, policy

ON = managers(machine({0: "0-3", 1: "4-7"}), memory_policy="Static")


def block(size: int, nodes: int) -> tuple[MemoryBlock, ...]:
    return (MemoryBlock("memory", size, nodes),)


def memory() -> MemoryState:
    assert ON.memory is not None
    entries = {"a": {"app": block(GIB, 1)}, "b": {"app": block(GIB, 2), "log": block(GIB // 2, 2)}}
    pod_entries = {"b": block(2 * GIB, 2)}
    held = MemoryState({}, entries, pod_entries)
    return MemoryState(count(fresh_machine_state(ON.memory), held).machine, entries, pod_entries)


STATE = State(
    Epoch(1, "0" * 16),
    5,
    policy=policy(ON),
    grants=Grants(cpus("0,3-4", {"b": "5-7"}, a={"app": "1-2"}, b={"app": "5-6"}), memory()),
    pods={"a": PodRecord(pod("a")), "b": PodRecord(pod("b", pod_level={"cpu": "3", "memory": "2Gi"}))},
    manifest_uids={"test/pod-a": "a"},
)


@pytest.mark.parametrize(
    ("version", "gate", "forms"),
    [
        ("1.37", False, Forms(CPUVersion.V4, MemoryVersion.V3, True)),
        ("v1.38.0-alpha.1", False, Forms(CPUVersion.V4, MemoryVersion.V3, True)),
        ("1.36.2", True, Forms(CPUVersion.V3, MemoryVersion.V2, True)),
        ("1.36", False, Forms(CPUVersion.V2, MemoryVersion.V1, True)),
        ("1.30", True, Forms(CPUVersion.V2, MemoryVersion.V1, False)),
        ("1.20", False, Forms(CPUVersion.V2, None, False)),
    ],
)
def test_selects_newest_formats_for_kubelet_version(version: str, gate: bool, forms: Forms) -> None:
    assert forms_for(version, pod_level_managers=gate) == forms


@pytest.mark.parametrize("version", ["1.17", "2.0", "latest", "", "1"])
def test_rejects_unsupported_kubelet_versions(version: str) -> None:
    with pytest.raises(CheckpointError):
        forms_for(version, pod_level_managers=False)


@pytest.mark.parametrize(("version", "gate"), [("1.37", False), ("1.36", True)])
def test_export_round_trips_with_pod_level_allocations(version: str, gate: bool) -> None:
    made = export(STATE, forms_for(version, pod_level_managers=gate))
    assert not made.refused
    back = read_files(made.files)
    assert back.grants == STATE.grants
    assert (back.cpu_policy, back.memory_policy) == ("static", "Static")
    assert not back.notes
    assert back.allocated["b"].pod == STATE.pods["b"].pod.resources


def test_old_format_export_releases_unused_pod_level_cpus() -> None:
    made = export(STATE, forms_for("1.30", pod_level_managers=False))
    assert not made.refused
    assert set(made.files) == {"cpu_manager_state", "memory_manager_state"}
    cpu = cpu_state(read_cpu_checkpoint(made.files["cpu_manager_state"]))
    assert cpu == cpus("0,3-4,7", a={"app": "1-2"}, b={"app": "5-6"})
    back = memory_state(read_memory_checkpoint(made.files["memory_manager_state"]))
    table = back.machine[1].memory["memory"]
    assert (back.machine[1].assignments, table.reserved, table.free) == (2, GIB + GIB // 2, 8 * GIB - GIB - GIB // 2)
    assert any("pod-level allocation of pod test/pod-b" in text for text in made.lost)


def test_export_lists_information_that_checkpoints_cannot_store() -> None:
    odd = replace(
        STATE.pods["a"],
        resize=Resize(ResizeState.DEFERRED),
        unplaced=PodProblem("X", "no room"),
        degraded=PodProblem("Y", "CPU 9 is offline"),
    )
    made = export(replace(STATE, pods={"a": odd}), forms_for("1.37", pod_level_managers=False))
    text = "\n".join(made.lost)
    for part in (
        "(deferred): the resize starts again",
        "unplaced",
        "CPU 9 is offline",
        "original allocations",
        "UIDs generated for manifests",
    ):
        assert part in text


@pytest.mark.parametrize(
    ("state", "why"),
    [
        (cpus("", a={"app": "0-7"}), "shared pool is empty"),
        (cpus("3-7", a={"app": "0-2"}), "reserved CPUs 0 are not in the shared pool"),
        (cpus("0,3-7", a={"app": "1"}), "the checkpoint's CPUs and the online CPUs differ in CPU 2"),
        (cpus("0-7", a={"app": "1"}), "CPUs 1 are both in the shared pool and allocated to a pod"),
    ],
)
def test_export_predicts_kubelet_startup_failures(state: object, why: str) -> None:
    made = export(replace(STATE, grants=Grants(state)), forms_for("1.37", pod_level_managers=False))  # type: ignore[arg-type]
    assert why in "\n".join(made.refused)


def test_export_writes_policy_none_when_no_policy_is_configured() -> None:
    made = export(State(Epoch(1, "0" * 16), policy=PolicyInForce()), forms_for("1.36", pod_level_managers=False))
    assert b'"policyName":"none"' in made.files["cpu_manager_state"]
    assert made.files["memory_manager_state"] == b'{"policyName":"None","machineState":{},"checksum":4236770233}'
    assert (made.lost, made.refused) == ((), ())


def test_import_error_names_the_damaged_file() -> None:
    files = export(STATE, forms_for("1.37", pod_level_managers=False)).files
    for name, data in files.items():
        with pytest.raises(CheckpointError, match=rf"{name} \(version v\d\): damaged"):
            read_files({**files, name: data.replace(b"1", b"2", 1)})


def test_importing_file_without_checksum_requires_accept_unverified_flag() -> None:
    file = {"cpu_manager_state": b'{"policyName":"static","defaultCpuSet":"0-7"}'}
    with pytest.raises(CheckpointError, match="has no checksum"):
        read_files(file)
    assert read_files(file, accept_unverified=True).notes == ("cpu_manager_state: imported without a checksum",)


def test_warns_if_cpu_and_memory_checkpoints_disagree() -> None:
    forms = forms_for("1.37", pod_level_managers=False)
    files = export(STATE, forms).files
    older = export(replace(STATE, grants=replace(STATE.grants, memory=MemoryState())), forms)
    notes = read_files({**files, "memory_manager_state": older.files["memory_manager_state"]}).notes
    assert notes == tuple(
        f"pod {uid} is allocated CPUs but no memory: one of the two files is out of date" for uid in "ab"
    )


def test_warns_if_top_level_fields_differ_from_data_field() -> None:
    data = write_cpu_checkpoint("static", cpus("0-7"), CPUVersion.V4).replace(
        b'"defaultCpuSet":"0-7"', b'"defaultCpuSet":"0"', 1
    )
    data = data.replace(b'"checksum":', b'"checksum":0,"was":', 1)
    assert any("using `data`" in note for note in read_files({"cpu_manager_state": data}).notes)


def kubelet_pod(name: str, uid: str, *, source: str = "api", created: str = "") -> object:
    return decode_pod(
        {
            "metadata": {
                "name": name,
                "namespace": "test",
                "uid": uid,
                "annotations": {"kubernetes.io/config.source": source},
                "creationTimestamp": created,
            },
            "spec": {"nodeName": "vm", "containers": [{"name": "app", "resources": {"requests": {"cpu": "9"}}}]},
        }
    )


def test_import_records_pods_in_creation_order() -> None:
    imported = read_files(export(STATE, forms_for("1.37", pod_level_managers=False)).files)
    pods = [
        kubelet_pod("late", "b", created="2025-01-02T00:00:00Z"),
        kubelet_pod("web-vm", "a", source="file"),
        kubelet_pod("stranger", "c"),
    ]
    records, uids = record_pods(imported, pods)  # type: ignore[arg-type]
    assert list(records) == ["a", "b"]
    assert (records["a"].pod.name, records["a"].source) == ("web", "manifests")
    assert (records["b"].pod.name, records["b"].source) == ("late", "apiserver")
    assert records["a"].pod.containers[0].resources == STATE.pods["a"].pod.containers[0].resources
    assert records["a"].first.cpus == {"app": CPUSet.parse("1-2")}
    assert uids == {"test/web": "a"}


def test_static_pod_names_keep_node_suffix_on_kubernetes_node() -> None:
    imported = read_files(export(STATE, forms_for("1.37", pod_level_managers=False)).files)
    pods = [kubelet_pod("web-vm", "a", source="file"), kubelet_pod("dns-vm", "b", source="http")]
    records, uids = record_pods(imported, pods, beside_kubelet=True)  # type: ignore[arg-type]
    assert [(each.pod.name, each.source) for each in records.values()] == [
        ("web-vm", "apiserver"),
        ("dns-vm", "apiserver"),
    ]
    assert uids == {}


def test_export_includes_allocated_resources_of_all_pods() -> None:
    made = export(STATE, forms_for("1.36", pod_level_managers=False))
    found = allocations(read_allocated_pods(made.files["allocated_pods_state"]))
    assert found["a"].containers["app"] == STATE.pods["a"].pod.containers[0].resources


def test_reports_unknown_fields_from_newer_kubelet() -> None:
    state = CPUState(CPUSet.parse("0,3-7"), {"uid": {"main": CPUSet.parse("1-2")}})
    data = write_cpu_checkpoint("static", state, CPUVersion.V2)
    found = read_files({"cpu_manager_state": data.replace(b"{", b'{"cpuClasses":{},', 1)})
    assert found.notes == (
        "cpu_manager_state: found unknown fields from a newer kubelet ('cpuClasses'), which will be ignored",
    )
    changed = data.replace(b"{", b'{"cpuClasses":{},', 1).replace(b'"1-2"', b'{"cpus":"1-2"}')
    with pytest.raises(CheckpointError, match=r"from a newer kubelet \('cpuClasses'\)") as refused:
        read_files({"cpu_manager_state": changed})
    assert "upgrade pinfold" in refused.value.hint
    with pytest.raises(CheckpointError) as damaged:
        read_files({"cpu_manager_state": data.replace(b"1-2", b"1-3")})
    assert "from the cgroups of running containers" in damaged.value.hint
