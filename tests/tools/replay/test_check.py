"""Tests that the replay comparison detects every incorrect result and accepts every correct one."""

import copy
import functools
from collections.abc import Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from tests.harness.shared import KUBELET, QUEUES, records
from tests.tools.replay.recorded import RECORDS, answered

Path = tuple[Any, ...]
INFORMATION = {"stage"}
BY_PREFIX = {"message", "error", "new_error"}
MANY_NODES = {"error": "unsupported on machines with more than 8 NUMA Nodes"}


def mutations(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield each path in a result together with a different value for it."""
    match value:
        case dict():
            for key, inner in value.items():
                if key not in INFORMATION:
                    yield from mutations(inner, (*path, key))
        case list():
            if value:
                yield path, value[:-1]
                yield path, [*value, value[-1]]
            for index, inner in enumerate(value):
                yield from mutations(inner, (*path, index))
        case bool():
            yield path, not value
        case int() | float():
            yield (
                path,
                value + (1 if "fairShare" not in path else 1 + abs(value)),
            )  # shares are floats, compared with a tolerance of 1e-9
            yield path, str(value)
        case str():
            yield path, "x" + value
            if value and (path[-1] not in BY_PREFIX):
                yield path, value + "9"
                yield path, value[:-1]
        case None:
            yield path, "x"


def changed(output: Any, path: Path, value: Any) -> Any:
    copied = copy.deepcopy(output)
    place = copied
    for step in path[:-1]:
        place = place[step]
    place[path[-1]] = value
    return copied


def check_output(record: dict[str, Any], output: Any) -> str | None:
    return check(record, {"kind": record["kind"], "id": record["id"], "output": output}, Tally())


def records_with_full_want(name: str) -> list[tuple[dict[str, Any], Any]]:
    """Return (record, result) pairs for the project's records, with `want` set to the full result."""
    found = []
    for record, line in answered(RECORDS / name):
        output = line["output"]
        if record["kind"] != "topology" and "alternative_errors" not in record and record.get("parity_until") is None:
            found.append(({**record, "want": output}, output))
    return found


OURS = [*records_with_full_want("admission.jsonl"), *records_with_full_want("startup.jsonl")]


def test_check_accepts_correct_result() -> None:
    assert [check_output(record, output) for record, output in OURS] == [None] * len(OURS)


@given(st.data())
def test_detects_every_changed_value(data: st.DataObject) -> None:
    record, output = data.draw(st.sampled_from(OURS))
    path, value = data.draw(st.sampled_from(list(mutations(output))))
    assert check_output(record, changed(output, path, value)) is not None, (record["id"], path, value)


@given(st.data())
def test_detects_every_missing_key(data: st.DataObject) -> None:
    record, output = data.draw(st.sampled_from(OURS))
    places = [path for path, value in leaves(output) if path[-1] not in INFORMATION and not empty(value)]
    path = data.draw(st.sampled_from(places))
    copied = copy.deepcopy(output)
    place = copied
    for step in path[:-1]:
        place = place[step]
    del place[path[-1]]
    assert check_output(record, copied) is not None, (record["id"], path)


def leaves(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the path of every key of every map in a result."""
    if isinstance(value, dict):
        for key, inner in value.items():
            yield (*path, key), inner
            yield from leaves(inner, (*path, key))
    elif isinstance(value, list):
        for index, inner in enumerate(value):
            yield from leaves(inner, (*path, index))


def empty(value: Any) -> bool:
    """Return whether an allocation is null, absent or empty, which all compare equal."""
    if isinstance(value, dict):
        return all(map(empty, value.values()))
    return value is None or value == []


STATE = {
    "shared_cpus": "0,3",
    "cpu_entries": {"a": {"c": "1"}},
    "cpu_pod_entries": {"a": "1-2"},
    "memory_entries": {"a": {"c": [["memory", 1, [0]]]}},
    "memory_pod_entries": {"a": [["memory", 1, [0]], ["hugepages-2Mi", 2, [0, 1]]]},
    "machine_state": {
        "0": {"assignments": 1, "cells": [0], "memory": {"memory": {"allocatable": 4, "reserved": 1, "free": 3}}}
    },
}


@pytest.mark.parametrize(
    ("path", "extra"),
    [
        pytest.param(("cpu_entries", "b"), {"c": "3"}, id="a pod more"),
        pytest.param(("cpu_entries", "a", "d"), "3", id="a container more"),
        pytest.param(("cpu_pod_entries", "b"), "3", id="extra pod-level allocation"),
        pytest.param(("memory_entries", "b"), {"c": [["memory", 1, [0]]]}, id="extra memory entry for a pod"),
        pytest.param(("memory_entries", "a", "d"), [["memory", 1, [0]]], id="extra memory entry for a container"),
        pytest.param(("memory_pod_entries", "b"), [["memory", 1, [0]]], id="extra pod-level memory"),
        pytest.param(("machine_state", "1"), {"assignments": 0, "cells": [1], "memory": {}}, id="extra NUMA node"),
        pytest.param(("machine_state", "0", "memory", "hugepages-1Gi"), {"free": 1}, id="a resource more"),
    ],
)
def test_detects_unexpected_entries_in_allocation_state(path: Path, extra: Any) -> None:
    record = scenario({"ops": [{"state": STATE}], "init": {}})
    assert check_output(record, {"init": {}, "ops": [{"state": STATE}]}) is None
    assert check_output(record, {"init": {}, "ops": [{"state": changed(STATE, path, extra)}]}) is not None


def scenario(want: dict[str, Any] | None, ops: int = 1, **more: Any) -> dict[str, Any]:
    pods = [{"op": "admit", "pod": {"metadata": {"uid": uid}}} for uid in "abcd"[:ops]]
    return {
        "kind": "admission",
        "id": "x",
        "input": {"config": {"cpu_policy": "static"}, "ops": pods},
        "want": want,
    } | more


def test_comparison_ignores_list_order_and_null_versus_empty() -> None:
    record = scenario({"init": {}, "ops": [{"state": STATE}]})
    state = changed(STATE, ("memory_pod_entries", "a"), list(reversed(STATE["memory_pod_entries"]["a"])))  # type: ignore[index]
    assert check_output(record, {"init": {}, "ops": [{"state": {**state, "more": 1}}]}) is None
    pod = {"containers": [{"name": "c", "assigned_cpus": None, "memory": None}], "pod_memory": None}
    record = scenario({"init": {}, "ops": [{"pod": pod, "state": {}}]})
    bare = {"containers": [{"name": "c", "memory": []}]}
    assert check_output(record, {"init": {}, "ops": [{"pod": bare, "state": {"shared_cpus": "0"}}]}) is None


def test_messages_match_by_prefix() -> None:
    record = scenario({"init": {}, "ops": [{"admitted": False, "reason": "R", "message": "too few"}]})
    for message, right in (("too few CPUs", True), ("too few", True), ("too fe", False), ("far too few", False)):
        answer_ = {"admitted": False, "reason": "R", "message": message}
        assert (check_output(record, {"init": {}, "ops": [answer_]}) is None) is right


@pytest.mark.parametrize(
    "kubelet_message",
    [
        "Resources cannot be allocated with Topology locality",
        "Pod Scope pod with pod-level resources failed admission under pod-scope topology manager",
        "Allocate failed due to not enough cpus available to satisfy request: requested=2, available=1, which is unexpected",
    ],
)
def test_only_the_kubelet_part_of_a_rejection_message_is_compared(kubelet_message: str) -> None:
    def outcomes(message: str) -> dict[str, Any]:
        return {"init": {}, "ops": [{"admitted": False, "reason": "R", "message": message}]}

    record = scenario(outcomes(f"{kubelet_message}: details in one wording"))
    assert check_output(record, outcomes(f"{kubelet_message}: details in another")) is None
    assert check_output(record, outcomes(f"{kubelet_message[:-1]}: details in one wording")) is not None


@pytest.mark.parametrize(
    ("outcomes", "found"),
    [
        pytest.param([{"admitted": True, "state": {"shared_cpus": "0"}}], "no outcome", id="an op without an outcome"),
        pytest.param([{"admitted": True}, {"admitted": False}], "no state", id="an admission without a state"),
        pytest.param(
            [
                {"admitted": True, "state": {"cpu_entries": {"a": {"c": "1"}}}},
                {"admitted": True, "state": {"cpu_entries": {"a": {"c": "1"}, "b": {"c": "1"}}}},
            ],
            "shares",
            id="two owners",
        ),
        pytest.param(
            [{"admitted": True, "state": {"shared_cpus": "0-1", "cpu_entries": {"a": {"c": "1"}}}}, {}],
            "shares",
            id="exclusive and shared",
        ),
        pytest.param(
            [
                {"admitted": True, "state": {"cpu_entries": {"a": {"c": "1"}}}},
                {"admitted": True, "state": {"cpu_entries": {"a": {"c": "2"}}}},
            ],
            "changed from 1 to 2",
            id="moved",
        ),
        pytest.param(
            [{"admitted": True, "state": {"memory_entries": {"z": {"c": [["memory", 1, [0]]]}}}}, {}],
            "removed pods still have allocations",
            id="held by no pod",
        ),
    ],
)
def test_allocation_invariants_are_checked_even_without_expected_result(
    outcomes: list[dict[str, Any]], found: str
) -> None:
    said = check_output(scenario(None, ops=2), {"init": {}, "ops": outcomes})
    assert said is not None
    if found != "no outcome":
        assert found in said
    until = scenario({"init": {}, "ops": [{}, {}]}, ops=2, parity_until=0)
    assert check_output(until, {"init": {}, "ops": outcomes}) is not None


def test_invalid_cpu_selection_is_detected_without_expected_result() -> None:
    record = {"kind": "take_cpus", "id": "x", "input": {"n": 2, "available": "1-3"}, "want": None}
    for output, right in (
        ({"cpus": "1-2"}, True),
        ({"error": "none"}, True),
        ({"cpus": "1"}, False),
        ({"cpus": "3-4"}, False),
        ({}, False),
    ):
        assert (check_output(record, output) is None) is right, output


@pytest.mark.parametrize(
    ("want", "output"),
    [
        ({"error": "no"}, {"error": "yes"}),
        ({"error": "no"}, {"cpus": "1"}),
        ({"error": "no"}, {"error": "no", "cpus": "1"}),
        ({"cpus": "1"}, {"error": "no"}),
        ({"cpus": "1"}, {"cpus": ""}),
    ],
)
def test_error_result_never_matches_successful_result(want: dict[str, Any], output: dict[str, Any]) -> None:
    record = {"kind": "take_cpus", "id": "x", "input": {"n": 1, "available": "1"}, "want": want}
    assert check_output(record, output) is not None


def test_error_must_be_one_of_the_recorded_alternatives() -> None:
    record = {"kind": "startup", "id": "x", "input": {}, "want": {"error": "a"}, "alternative_errors": ["a", "b"]}
    for output, right in (({"error": "b!"}, True), ({"error": "c"}, False), ({"error": ""}, False), ({}, False)):
        assert (check_output(record, output) is None) is right, output


def test_unusable_records_are_counted_as_differences() -> None:
    tally = Tally()
    assert check({"kind": "startup"}, {"error": "bad record"}, tally) == "bad record"
    assert check({"kind": "startup"}, {"output": {}}, tally) is not None
    assert check(None, {"error": "not JSON"}, tally) == "not JSON"
    assert (tally.ok, tally.differ, tally.known) == (0, 3, 0)


SHARED_KINDS = (
    *("topology", "take_cpus", "topology_hints", "admission", "startup", "checkpoint", "effective_requests", "pod_qos"),
    *("fair_share", "reclaimable", "queue_order", "resize_admission", "capacity_policy"),
)
NOT_COMPARED = {
    "resize_admission": {"message", "oldSpec", "newSpec", "effectiveOld"},
    "capacity_policy": {"message"},
}


@pytest.mark.shared
@pytest.mark.parametrize("name", SHARED_KINDS)
@given(data=st.data())
def test_detects_changed_result_of_recorded_decision(name: str, data: st.DataObject) -> None:
    record, output, wanted = data.draw(st.sampled_from(recorded(name)))
    path, value = data.draw(st.sampled_from(wanted))
    assert check_output(record, changed(output, path, value)) is not None, (record["id"], path, value)


@functools.cache
def recorded(name: str) -> list[tuple[dict[str, Any], Any, list[tuple[Path, Any]]]]:
    """Return sample records of a kind that have a `want`, with pinfold's results and their relevant mutations."""
    context, found = Context(), []
    file = f"{'take_cpus' if name == 'topology' else name}.jsonl.gz"
    for record in records((KUBELET if (KUBELET / file).exists() else QUEUES) / file):
        output = answer(record, context)["output"]
        if record["kind"] != name or "alternative_errors" in record or "parity_ends" in record:
            continue
        check(record, {"output": output}, tally := Tally())
        if "init-containers-last" in tally.known_by_name:  # the states differ from that operation on
            continue
        wanted = [
            (path, value)
            for path, value in mutations(output)
            if is_path_compared(record["want"], path) and not {*path} & NOT_COMPARED.get(name, set())
        ]
        if wanted and "unsupported on machines" not in str(record["want"]):
            found.append((record, output, wanted))
        if len(found) == 40:
            break
    return found


def is_path_compared(want: Any, path: Path) -> bool:
    """Return whether the comparison covers this path of a result."""
    for step in path:
        try:
            want = want[step]
        except KeyError, IndexError, TypeError:
            return False
    return True


@pytest.mark.parametrize(
    ("kind", "want", "output", "known"),
    [
        pytest.param("startup", MANY_NODES, {"allocatable_cpus": "1-3"}, True, id="a start"),
        pytest.param("startup", MANY_NODES, {"error": "something later"}, True, id="refused for something later"),
        pytest.param("startup", MANY_NODES, {}, False, id="no answer"),
        pytest.param("startup", {"error": "anything else"}, {"allocatable_cpus": "1-3"}, False, id="another error"),
        pytest.param("take_cpus", MANY_NODES, {"cpus": "1-3"}, False, id="another kind"),
        pytest.param(
            "topology_hints", {"new_error": MANY_NODES["error"]}, {"best": {}, "admit": True}, True, id="a merge"
        ),
        pytest.param(
            "topology_hints", {"new_error": MANY_NODES["error"]}, {"new_error": "x"}, False, id="another refusal"
        ),
    ],
)
def test_known_differences_are_counted_separately_from_other_mismatches(
    kind: str, want: dict[str, Any], output: dict[str, Any], known: bool
) -> None:
    tally = Tally()
    record = {"kind": kind, "id": "x", "input": {}, "want": want}
    difference = check(record, {"kind": kind, "id": "x", "output": output}, tally)
    assert (difference is None, tally.known, tally.differ) == (known, int(known), int(not known))


@pytest.mark.parametrize(
    ("kinds", "run_cpus", "is_known"),
    [
        pytest.param(("init", "app"), "0-3", True, id="the CPUs of the init container"),
        pytest.param(("init", "app"), "0-4", False, id="another CPU too"),
        pytest.param(("init", "app"), "1-3", False, id="without a shared CPU"),
        pytest.param(("sidecar", "app"), "0-3", False, id="the CPUs of a sidecar"),
        pytest.param(("init", "init"), "0-3", False, id="another init container"),
    ],
)
def test_only_the_cpus_of_finished_init_containers_are_a_known_addition(kinds, run_cpus, is_known) -> None:
    def encode_result(cpus):
        first = {"kind": kinds[0], "assigned_cpus": "2-3", "run_cpus": "2-3"}
        second = {"kind": kinds[1], "assigned_cpus": None, "run_cpus": cpus}
        return {"init": {}, "ops": [{"pod": {"containers": [first, second]}}]}

    tally = Tally()
    record = {"kind": "admission", "input": {"ops": [{}], "before": {}}, "want": encode_result("0-1")}
    assert (check(record, {"output": encode_result(run_cpus)}, tally) is None) is is_known
    assert list(tally.known_by_name) == ["finished-init-cpus"] * is_known
