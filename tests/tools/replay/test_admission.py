"""Tests for `admission` records: one scenario per rule, and the recorded kubelet scenarios."""

import json
from typing import Any

import pytest

from pinfold.pods.formats.pods import encode_pod
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from tests.harness.nodes import named
from tests.harness.pods import guaranteed, init
from tests.harness.shared import KUBELET
from tests.policies.kubelet_rules import kubelet_rules
from tests.tools.replay.recorded import RECORDS, differences, ids, lines

OURS = RECORDS / "admission.jsonl"
ADMITTED = {"op": "admit", "pod": {"metadata": {"uid": "a", "name": "a"}, "spec": {"containers": [{"name": "c"}]}}}
MACHINE = {"cpus": [{"id": cpu, "core": cpu, "socket": 0, "numa": 0} for cpu in range(4)], "numa_memory": {"0": {}}}
STATIC = {"cpu_policy": "static", "reserved_cpus": "0", "memory_policy": "None"}


@pytest.fixture(scope="module")
def differences_by_record() -> dict[str, Any]:
    """Map the ID of each record in tests/tools/replay/records to the difference that `check` finds."""
    context, found = Context(), {}
    for text in lines(OURS):
        record = json.loads(text)
        found[record["id"]] = check(record, answer(record, context), Tally())
    return found


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("name", ids(OURS, "admission"))
def test_admission_scenario_matches_expected_result(name: str, differences_by_record: dict[str, Any]) -> None:
    assert differences_by_record[name] is None


def replay_ops(*ops: dict[str, Any], **config: Any) -> dict[str, Any]:
    record_input = {"topology": MACHINE, "config": {**STATIC, **config}, "ops": list(ops)}
    line = answer({"kind": "admission", "id": "x", "input": record_input}, Context())
    output = line.get("output", line)
    assert isinstance(output, dict)
    return output


def test_invalid_config_returns_error_and_empty_outcomes() -> None:
    output = replay_ops(ADMITTED, {"op": "reconcile"}, cpu_policy="dynamic")
    assert output["error"] == output["init"]["error"] == 'unknown policy: "dynamic"'
    assert output["ops"] == [{}, {}]


def test_failed_restart_rejects_new_pods_but_still_applies_removals() -> None:
    down = {"op": "restart", "readmit": True, "config": {"cpu_policy": "dynamic"}}
    up = {"op": "restart", "readmit": True, "config": {"cpu_policy": "static"}}
    ended = {"op": "remove", "uid": "a"}
    first, boot, refused, silent, again = replay_ops(ADMITTED, down, ADMITTED, ended, up)["ops"]
    assert first["admitted"]
    assert boot["boot"]["stage"] == "cpu_manager_new"
    assert (refused["admitted"], refused["reason"]) == (False, "NotStarted")
    assert silent == {}
    assert again["readmitted"] == []


def record_init_pod(policy: str, **config: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a record with the kubelet's results, and pinfold's. The app container fits only on the second NUMA node."""
    cpus = [{"id": cpu, "core": cpu, "socket": cpu // 4, "numa": cpu // 4} for cpu in range(8)]
    small = "cpu=1 memory=1Gi"
    pods = named("a", guaranteed("1")), named("b", init(small, small), guaranteed("3")), named("c", guaranteed("1"))
    given = {
        "topology": {"cpus": cpus, "numa_memory": {"0": {}, "1": {}}},
        "config": {**STATIC, "topology_policy": policy},
        "ops": [{"op": "admit", "pod": encode_pod(pod)} for pod in pods],
    }
    record = {"kind": "admission", "id": "x", "input": given}
    with kubelet_rules():
        want = answer(record, Context())["output"]
    line = answer(record, Context())
    given["config"] |= config
    return {**record, "want": want}, line


@pytest.mark.parametrize("policy", ["best-effort", "single-numa-node"])
def test_better_aligned_pod_with_an_init_container_is_a_known_difference(policy: str) -> None:
    tally = Tally()
    assert check(*record_init_pod(policy), tally) is None
    assert tally == Tally(known=1)


def test_no_other_difference_of_a_pod_with_an_init_container_is_known() -> None:
    record, line = record_init_pod("best-effort")
    assert check({**record, "want": line["output"]}, {**line, "output": record["want"]}, Tally()), "more NUMA nodes"
    assert check(*record_init_pod("best-effort", topology_scope="pod"), Tally())
    record, line = record_init_pod("single-numa-node")
    record["want"]["ops"][1]["reason"] = "SMTAlignmentError"
    assert check(record, line, Tally())
    record, line = record_init_pod("single-numa-node")
    line["output"]["ops"][2]["state"]["cpu_entries"]["c"]["app"] = "4"
    assert check(record, line, Tally()), "a later pod shares a CPU"


def record_beside_reserved_cpus(count: int, **config: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a record with the kubelet's result, and pinfold's. Each of two NUMA nodes has 4 CPUs, of which 1 is reserved."""
    cpus = [{"id": cpu, "core": cpu, "socket": cpu // 4, "numa": cpu // 4} for cpu in range(8)]
    given = {
        "topology": {"cpus": cpus, "numa_memory": {"0": {}, "1": {}}},
        "config": {"cpu_policy": "static", "reserved_cpus": "0,4", "topology_policy": "restricted", **config},
        "ops": [{"op": "admit", "pod": encode_pod(named("a", guaranteed(str(count))))}],
    }
    record = {"kind": "admission", "id": "x", "input": given}
    with kubelet_rules():
        want = answer(record, Context())["output"]
    return {**record, "want": want}, answer(record, Context())


@pytest.mark.parametrize("scope", ["container", "pod"])
def test_further_numa_node_for_reserved_cpus_is_a_known_difference(scope: str) -> None:
    tally = Tally()
    assert check(*record_beside_reserved_cpus(4, topology_scope=scope), tally) is None
    assert tally.known_by_name == {"reserved-is-no-room": 1}


@pytest.mark.parametrize("count", [3, 5])
def test_rejection_of_a_size_that_reserved_cpus_do_not_affect_is_not_known(count: int) -> None:
    rejected, _ = record_beside_reserved_cpus(4)
    record, line = record_beside_reserved_cpus(count)
    assert check({**record, "want": rejected["want"]}, line, Tally())


def test_unknown_operation_returns_error() -> None:
    assert "unknown op 'evict'" in replay_ops({"op": "evict"})["error"]


@pytest.mark.shared
@pytest.mark.parametrize(
    "name", ["admission", "admission_podlevel", "admission_irregular", "admission_podlevel_irregular"]
)
def test_recorded_admission_scenarios_match(name: str) -> None:
    tally, found = differences(KUBELET / f"{name}.jsonl.gz")
    assert found == []
    assert tally.known_by_name["init-containers-last"] < tally.ok / 20
    assert tally.ok > 30
