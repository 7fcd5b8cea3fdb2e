"""Compares the result of a replayed decision with the record's expected result (`want`), and detects unsafe results.

Only the keys in `want` are compared, except in maps keyed by names such as pod UIDs, where an extra key is a mismatch.
Messages and errors match by prefix. Hints and memory blocks are compared as sets. For allocations, null, absent and
empty are equal. Floats have a tolerance of 1e-9, and integers must be equal.

A result is unsafe if a CPU is allocated to two pods, or a terminated pod still has an allocation. `KNOWN` lists the
deliberate differences from recorded decisions. docs/reference/differences.md describes each under the same name.

After a pod with `init-containers-last` or `reserved-is-no-room`, a replay checks only that the allocations are safe.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import accumulate, takewhile
from typing import Any

from pinfold import __version__
from pinfold.errors import AgentError
from pinfold.model.cpuset import CPUSet, union
from pinfold.model.pod import Container, most_at_once
from pinfold.model.quantity import Quantity
from pinfold.pods.formats.stored_pods import decode_logged_pod
from pinfold.policies.allocation.pod_level import POD_SCOPE_REJECTION
from pinfold.policies.allocation.scopes import NO_LOCALITY
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.rejection import TopologyAffinityError
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.tools.replay.runner import BAD_RECORD

_TOO_MANY_NODES = re.compile(r"unsupported on machines with more than \d+ NUMA Nodes")
# The details that pinfold appends to the kubelet's rejection messages. Their wording can differ between versions.
_APPENDED_DETAILS = re.compile(rf"(?:(?<={NO_LOCALITY})|(?<={POD_SCOPE_REJECTION})|(?<=, which is unexpected)).+")
# A log of a release up to 0.10.0 does not name it. Its newest configuration key does.
_RELEASES_BY_KEY = frozendict(
    discounts_reserved_cpus="0.10.0",
    reorders_init_containers="0.9.0",
    divides_cpus="0.7.0 or 0.8.0",
)
_FLOAT_TOLERANCE = 1e-9
_BY_PREFIX = frozenset({"message", "error", "new_error"})
_AS_SET = frozenset({"hints", "memory", "pod_memory"})
_ABSENT = "(absent)"
_IGNORED_KEYS = frozenset({"stage"})
# maps whose keys are data, so an extra key is a mismatch
_EXACT_KEY_MAPS = frozenset(
    {
        "aggregate_container_requests",
        "aggregate_container_limits",
        "pod_requests",
        "pod_limits",
        "container_equivalent_guaranteed",
        "fairShare",
        "filterVictim",
        "cpu",
        "cpu_entries",
        "cpu_pod_entries",
        "memory_entries",
        "memory_pod_entries",
        "machine_state",
        "entries",
        "podEntries",
        "machineState",
        "delta",
        "memory",  # of a machine state: resource -> table
        "memoryMap",
        "hints",  # of the memory manager: resource -> hints
        "inside",
        "memory_entries_of_pod",
    }
)
# maps of maps whose inner keys are data too: containers of a pod, resources of a queue
_NESTED_EXACT_KEY_MAPS = frozenset({"cpu_entries", "memory_entries", "entries", "fairShare"})


def _find_cpu_selection_violation(record_input: JSONObject, output: JSONObject) -> str | None:
    """Return an error message if a CPU selection has the wrong size or uses unavailable CPUs.

    Return None if the selection is valid, or if it failed with an error.
    """
    if output.get("error") is not None:
        return None
    cpus = CPUSet.parse(output["cpus"])
    if len(cpus) != record_input["n"] or not cpus <= CPUSet.parse(record_input["available"]):
        return (
            f"safety check failed: selected CPUs {cpus}, "
            f"expected {record_input['n']} of the available CPUs {record_input['available']}"
        )
    return None


def _find_scenario_violation(record_input: JSONObject, outcomes: Sequence[JSONObject]) -> str | None:
    """Return the first safety violation in a replayed `admission` record, or None.

    After each operation, no CPU may have two owners, terminated pods must have no allocation, and the CPUs of running
    pods must be unchanged.
    """
    running: set[str] = set()
    held: dict[str, CPUSet] = {}
    down = False
    for index, (op, outcome) in enumerate(zip(record_input["ops"], outcomes, strict=True)):
        fresh = ""
        match op["op"]:
            case "admit":
                if not outcome.get("admitted"):
                    continue
                fresh = op["pod"]["metadata"]["uid"]
                running.add(fresh)
            case "remove":
                running.discard(op["uid"])
            case "restart":
                running -= set(op.get("drop") or [])
                down = bool((outcome.get("boot") or {}).get("error"))
                policy = record_input["config"]["cpu_policy"]
                if (op.get("config") or {}).get("cpu_policy", policy) != policy:
                    held = {}  # a policy change may legitimately change allocations
        state = outcome.get("state")
        if not state:
            if down:
                continue
            return f"ops[{index}]: safety check failed: the result has no state (`state` is missing or empty)"
        owned = _collect_cpus_by_pod(state)
        if found := _find_state_violation(state, owned, running):
            return f"ops[{index}]: safety check failed: {found}"
        for uid in (running & set(held)) - {fresh}:
            if owned.get(uid, CPUSet()) != held[uid]:
                return (
                    f"ops[{index}]: safety check failed: "
                    f"the CPUs of pod {uid} changed from {held[uid]} to {owned.get(uid, CPUSet())}"
                )
        held = {uid: owned.get(uid, CPUSet()) for uid in running}
    return None


def _collect_cpus_by_pod(state: Mapping[str, Any]) -> dict[str, CPUSet]:
    entries, pod_entries = state.get("cpu_entries") or {}, state.get("cpu_pod_entries") or {}
    return {
        uid: union(map(CPUSet.parse, [*(entries.get(uid) or {}).values(), pod_entries.get(uid) or ""]))
        for uid in {*entries, *pod_entries}
    }


def _find_state_violation(
    state: Mapping[str, Any], cpus_by_pod: Mapping[str, CPUSet], running_uids: set[str]
) -> str | None:
    holders = {*cpus_by_pod, *(state.get("memory_entries") or {}), *(state.get("memory_pod_entries") or {})}
    if gone := sorted(holders - running_uids):
        return f"removed pods still have allocations: {gone}"
    seen = CPUSet.parse(state.get("shared_cpus") or "")
    for uid, cpus in sorted(cpus_by_pod.items()):
        if cpus & seen:
            return f"pod {uid} shares CPUs {cpus & seen} with another pod or the shared pool"
        seen |= cpus
    return None


@dataclass(frozen=True, slots=True)
class KnownDifference:
    """A known, intentional difference between pinfold's decisions and the recorded ones."""

    name: str  # as in docs/reference/differences.md
    reason: str
    kinds: frozenset[str]  # the record kinds that it applies to
    # (record, output) -> whether it explains the whole mismatch
    applies: Callable[[JSONObject, JSONObject], bool] = lambda record, output: False
    # for a difference in a part of the output: returns the output without it. The rest must still match.
    undo: Callable[[JSONObject], JSONObject] = lambda output: output


def _exceeds_upstream_numa_limit(record: JSONObject, output: JSONObject) -> bool:
    want: Any = record.get("want") or {}
    text = want.get("error") or want.get("new_error") or ""
    # startup may still fail in a check after the topology manager
    served = (
        "best" in output or "allocatable_cpus" in output or (record.get("kind") == "startup" and output.get("error"))
    )
    return bool(_TOO_MANY_NODES.match(text)) and bool(served)


def _find_first_different_op(record: JSONObject, output: JSONObject) -> int | None:
    """Return the index of the first operation that differs from a kubelet's, if the later ones are safe.

    The states differ from there on, so the later results cannot be compared.
    """
    given, ops = record["input"], output.get("ops") or []
    if given.keys() & {"before", "follows"} or record.get("want") is None or len(ops) != len(given["ops"]):
        return None  # an agent's own log
    for index, (have, want) in enumerate(zip(ops, record["want"]["ops"], strict=False)):
        if compare(have, _strip_message_details(want)):
            return index if _compare_admission_result({**record, "parity_until": index}, output) is None else None
    return None


def _serves_init_containers_last(record: JSONObject, output: JSONObject) -> bool:
    """Return whether the first difference is a better aligned pod."""
    if (index := _find_first_different_op(record, output)) is None:
        return False
    config = record["input"]["config"]
    if (config.get("topology_policy") or "none") == "none" or config.get("topology_scope") == "pod":
        return False
    return _is_better_aligned(output["ops"][index], record["want"]["ops"][index], output["init"]["numa_cpus"])


def _discounts_reserved_cpus(record: JSONObject, output: JSONObject) -> bool:
    """Return whether the first difference is a rejection of CPUs that need a further NUMA node because of the reserved ones."""
    if (index := _find_first_different_op(record, output)) is None:
        return False
    config, op = record["input"]["config"], record["input"]["ops"][index]
    is_rejected = record["want"]["ops"][index].get("reason") == TopologyAffinityError.reason
    if config.get("topology_policy") != "restricted" or not is_rejected:
        return False
    pod = decode_logged_pod(op["pod"])
    counts = [exclusive_cpus(container) for container in pod.containers]
    if config.get("topology_scope") == "pod":
        counts = [most_at_once((container.kind, exclusive_cpus(container)) for container in pod.containers)]
        if pod.resources is not None:
            counts = [exclusive_cpus(Container(pod.name, resources=pod.resources))]
    nodes = [CPUSet.parse(text) for text in output["init"]["numa_cpus"].values()]
    assignable = CPUSet.parse(output["init"]["allocatable_cpus"])
    with_reserved = accumulate(sorted((len(cpus) for cpus in nodes), reverse=True))
    without_reserved = accumulate(sorted((len(cpus & assignable) for cpus in nodes), reverse=True))
    limits = zip(without_reserved, with_reserved, strict=True)
    return any(low < count <= high for low, high in limits for count in counts)


def _is_better_aligned(have: JSONObject, want: JSONObject, numa_cpus: Mapping[str, str]) -> bool:
    """Return whether a pod with an init container is aligned unlike in `want`, or on fewer NUMA nodes."""
    if not have.get("admitted") or all(each["kind"] != "init" for each in have["pod"]["containers"]):
        return False
    if not want["admitted"]:
        return bool(want["reason"] == TopologyAffinityError.reason)

    def count_numa_nodes(outcome: JSONObject) -> int:
        count = 0
        for container in outcome["pod"]["containers"]:
            if container["kind"] != "init":
                cpus = CPUSet.parse(container["assigned_cpus"] or "")
                nodes = {int(node) for node, own in numa_cpus.items() if CPUSet.parse(own) & cpus}
                count += len(nodes.union(container["run_mems"] or ()))
        return count

    return count_numa_nodes(have) < count_numa_nodes(want)


def _without_init_cpus(output: JSONObject) -> JSONObject:
    """Return a replayed admission in which no shared container has the CPUs of its pod's finished init containers."""
    output = deepcopy(output)
    for op in output.get("ops") or ():
        for outcome in (op, *op.get("readmitted", ())):
            containers = outcome.get("pod", {}).get("containers", ())
            held = [(each["kind"], CPUSet.parse(each["assigned_cpus"] or "")) for each in containers]
            idle = union(cpus for kind, cpus in held if kind == "init")
            idle -= union(cpus for kind, cpus in held if kind != "init")
            for container in takewhile(lambda each: each["kind"] != "init", reversed(containers)):
                if idle and container["assigned_cpus"] is None:
                    container["run_cpus"] = str(CPUSet.parse(container["run_cpus"]) - idle)
    return output


KNOWN: tuple[KnownDifference, ...] = (
    KnownDifference(
        "more-numa-nodes",
        "pinfold bounds the cost of generating and merging hints, so it supports more NUMA nodes than upstream",
        frozenset({"startup", "topology_hints"}),
        _exceeds_upstream_numa_limit,
    ),
    KnownDifference(
        "init-containers-last",
        "app containers and sidecars choose their NUMA nodes first, if that aligns a pod with init containers better",
        frozenset({"admission"}),
        _serves_init_containers_last,
    ),
    KnownDifference(
        "reserved-is-no-room",
        "restricted accepts a further NUMA node for a request that fewer nodes could hold only with their reserved CPUs",
        frozenset({"admission"}),
        _discounts_reserved_cpus,
    ),
    KnownDifference(
        "finished-init-cpus",
        "a pod's shared containers also run on the CPUs that only its finished init containers hold",
        frozenset({"admission"}),
        undo=_without_init_cpus,
    ),
)


def _name_known_differences(record: object, result: JSONObject, profile: str) -> list[str]:
    """Return the known differences that together explain a mismatch; none if a part of it remains."""
    output = result.get("output")
    if not isinstance(record, Mapping) or not isinstance(output, Mapping):
        return []
    possible = [each for each in KNOWN if record.get("kind") in each.kinds]
    names = []
    for known in possible:
        if (undone := known.undo(output)) != output:
            names.append(known.name)
            output = undone
    if names and _find_difference(record, {**result, "output": output}, profile) is None:
        return names
    return next(([*names, known.name] for known in possible if known.applies(record, output)), [])


@dataclass(slots=True)
class Tally:
    """The counts of records that matched, differed, and differed for a known reason."""

    ok: int = 0
    differ: int = 0
    known: int = 0
    known_by_name: Counter[str] = field(default_factory=Counter, compare=False)  # a record can have several


def check(record: object, line: JSONObject, tally: Tally, profile: str = "0.18") -> str | None:
    """Compare a replayed result with the recorded one, and count the outcome in `tally`.

    Return a description of the difference. Return None if the results match or the difference is a known one.
    """
    try:
        difference = _find_difference(record, line, profile)
        known = [] if difference is None else _name_known_differences(record, line, profile)
    except (AgentError, *BAD_RECORD) as error:  # a malformed `want`
        difference, known = f"the record's `want` field is invalid: {type(error).__name__}: {error}", []
    if difference is None:
        tally.ok += 1
    elif known:
        tally.known += 1
        tally.known_by_name.update(known)
    else:
        tally.differ += 1
        return difference + _describe_origin(record)
    return None


def _describe_origin(record: object) -> str:
    """Return a note on what may explain a difference in an agent's log; "" if nothing does."""
    notes = []
    match record:
        case {"kind": "reconciliation", "version": version} if version != __version__:
            notes.append(f"written by pinfold {version}, replayed by {__version__}")
        case {"kind": "admission", "input": {"config": dict(config)} as given} if given.keys() & {"before", "follows"}:
            release = next((release for key, release in _RELEASES_BY_KEY.items() if key in config), "0.6.0 or earlier")
            notes.append(f"written by pinfold {release}, replayed by {__version__}")
    match record:
        case {"input": {"seen": {"handlers": list(names)}}}:
            notes.append(f"the log lacks the inputs of {', '.join(map(str, names))}")
    return f" ({'; '.join(notes)})" if notes else ""


def _find_difference(record: object, result: JSONObject, profile: str) -> str | None:
    if not isinstance(record, Mapping) or "output" not in result:
        return str(result.get("error"))
    if "want" not in record:
        return "the record has no expected result (`want` field)"
    want, output, kind = record["want"], result["output"], record.get("kind")
    if profile in ("0.19", "main") and isinstance(want, Mapping):
        want = {**want, **(record.get("want_later") or {})}
    if want is None:
        return _find_safety_violation(record, output)
    errors = record.get("alternative_errors")
    if errors:
        error_text = output.get("error") or output.get("new_error") or ""
        return (
            None
            if any(error_text.startswith(text) for text in errors)
            else f"got error {error_text!r}, expected one of {errors}"
        )
    if kind == "admission":
        return _compare_admission_result(record, output)
    if kind == "reconciliation":
        return output.get("error") or _compare_rounds(output, want)
    if kind == "startup" and "error" not in want and output.get("error"):
        return f"startup failed with error {output['error']!r}, but was expected to succeed"
    if kind == "take_cpus" and "error" in want and output.get("cpus"):
        return f"got CPUs {output['cpus']}, expected error {want['error']!r}"
    return compare(output, _without_informational_fields(kind, want))


def _compare_rounds(output: JSONObject, want: JSONObject) -> str | None:
    """Compare the decisions without their messages and their order, and the changes exactly."""
    have, wanted = (
        Counter(f"{each['event']} {each['uid']} {each['reason']}".rstrip() for each in result["decisions"])
        for result in (output, want)
    )
    if have != wanted:
        return _describe_mismatch(list((have - wanted).elements()), list((wanted - have).elements()), "decisions")
    return _compare_exactly(output["changes"], want["changes"], "changes")


def _compare_exactly(actual: Any, expected: Any, path: str) -> str | None:
    if actual == expected:
        return None
    if isinstance(actual, Mapping) and isinstance(expected, Mapping):
        for key in {**expected, **actual}:
            if found := _compare_exactly(actual.get(key, _ABSENT), expected.get(key, _ABSENT), f"{path}.{key}"):
                return found
    return _describe_mismatch(actual, expected, path)


def _without_informational_fields(record_kind: object, expected: Any) -> Any:
    """Return a record's expected result without the informational fields, which are not compared."""
    if record_kind == "capacity_policy":  # its message is informational
        return {rule: {k: v for k, v in answer.items() if k != "message"} for rule, answer in expected.items()}
    if record_kind == "resize_admission":
        return {k: v for k, v in expected.items() if k not in ("message", "oldSpec", "newSpec", "effectiveOld")}
    if record_kind == "fair_share":  # shares are floats, but whole ones are recorded without a decimal point
        return {
            **expected,
            "fairShare": {queue: _convert_to_floats(shares) for queue, shares in expected["fairShare"].items()},
        }
    return expected


def _find_safety_violation(record: JSONObject, output: JSONObject) -> str | None:
    match record.get("kind"):
        case "take_cpus":
            return _find_cpu_selection_violation(record["input"], output)
        case "admission":
            ops = output.get("ops") or []
            if len(ops) != len(record["input"]["ops"]):
                return f"got {len(ops)} results for {len(record['input']['ops'])} operations"
            return _find_scenario_violation(record["input"], ops)
    return None


def _compare_admission_result(record: JSONObject, output: JSONObject) -> str | None:
    """Compare a replayed `admission` record with its expected result, and return the first difference or None.

    The initial state and the first `parity_until` operations (by default, all of them) must match.
    Every operation is also checked for unsafe results, such as a CPU that is allocated to two pods.
    """
    want, ops = record["want"], output.get("ops") or []
    if len(ops) != len(record["input"]["ops"]):
        return output.get("error") or f"got {len(ops)} results for {len(record['input']['ops'])} operations"
    if difference := compare(output.get("init"), want["init"], "init"):
        return difference
    for index in range(record.get("parity_until", len(ops))):
        wanted = _strip_message_details(want["ops"][index])
        where = f"ops[{index}]"
        if (ops[index].get("boot") or {}).get("error"):
            return f"{where}: failed to start: {ops[index]['boot']['error']}"
        if difference := compare(ops[index], wanted, where):
            return difference
    if record["input"].keys() & {"before", "follows"}:
        return None  # the node starts with existing pods, so the ops do not show who may have allocations
    return _find_scenario_violation(record["input"], ops)


def _strip_message_details(outcome: Any) -> Any:
    """Remove the details that pinfold appends to a result's message, because they vary between pinfold versions."""
    if isinstance(outcome, Mapping) and isinstance(outcome.get("message"), str):
        return {**outcome, "message": _APPENDED_DETAILS.sub("", outcome["message"])}
    return outcome


def compare(have: Any, want: Any, where: str = "", key: str = "") -> str | None:
    """Return the first difference between a result and the expected value, with its path, or None if they match."""
    if key in _AS_SET and (isinstance(want, list) or want is None):
        is_same = _normalize_unordered_list(have) == _normalize_unordered_list(want)
        return None if is_same else _describe_mismatch(have, want, where)
    match want:
        case Mapping():
            if isinstance(want.get("q"), str) and isinstance(have, Mapping):  # a quantity, not a queue named "q"
                return None if _is_same_quantity(have, want) else _describe_mismatch(have, want, where)
            return _compare_maps(have, want, where, key)
        case list():
            return _compare_lists(have, want, where)
        case _:
            return None if _is_same_scalar(have, want, key) else _describe_mismatch(have, want, where)


def _compare_lists(actual: Any, expected: list[Any], path: str) -> str | None:
    if not expected and not actual:
        return None
    if not isinstance(actual, list) or len(actual) != len(expected):
        return _describe_mismatch(actual, expected, path)
    pairs = enumerate(zip(actual, expected, strict=True))
    return next((d for i, (a, b) in pairs if (d := compare(a, b, f"{path}[{i}]"))), None)


def _is_same_scalar(actual: Any, expected: Any, key: str) -> bool:
    if isinstance(expected, bool | None):
        return actual is expected or (expected is None and actual in ([], {}))
    if isinstance(expected, str):
        return isinstance(actual, str) and (actual.startswith(expected) if key in _BY_PREFIX else actual == expected)
    if isinstance(actual, bool) or not isinstance(actual, int | float):
        return False
    if isinstance(actual, int) and isinstance(expected, int):  # bytes, CPUs and counts must match exactly
        return actual == expected
    return bool(abs(actual - expected) <= _FLOAT_TOLERANCE * max(1.0, abs(expected)))


def _compare_maps(actual: Any, expected: JSONObject, path: str, key: str) -> str | None:
    if not expected and not actual:
        return None
    if not isinstance(actual, Mapping):
        return _describe_mismatch(actual, expected, path)
    if key == "delta":
        is_same = _parse_nonzero_amounts(actual) == _parse_nonzero_amounts(expected)
        return None if is_same else _describe_mismatch(actual, expected, path)
    if key in _EXACT_KEY_MAPS and (extra := {k for k, v in actual.items() if v} - set(expected)):
        return f"{path}: unexpected keys {sorted(extra)}"
    for name, wanted in expected.items():
        if name in _IGNORED_KEYS:
            continue
        # memory blocks are keyed by container name here, and are still compared as sets
        inner = "memory" if key in ("memory_entries_of_pod", "memory_pod_entries") else name
        if key == "memory_entries":
            inner = "memory_entries_of_pod"
        elif key in _NESTED_EXACT_KEY_MAPS:
            inner = "inside"
        elif key in ("memory", "memoryMap"):
            inner = "table"
        elif key == "hints":  # of the memory manager: a list for each resource
            inner = "hints"
        if found := compare(actual.get(name), wanted, f"{path}.{name}" if path else name, inner):
            return found
    return None


def _is_same_quantity(actual: JSONObject, expected: JSONObject) -> bool:
    """Return whether two quantities have the same value, even if written differently, such as 1000m and 1."""
    try:
        same = Quantity.parse(actual.get("q", "")).number == Quantity.parse(expected["q"]).number
    except AgentError:
        return False
    return same and all(actual.get(k) == v for k, v in expected.items() if k != "q")


def _parse_nonzero_amounts(quantities: JSONObject) -> dict[str, Any]:
    parsed = {name: Quantity.parse(text).number for name, text in quantities.items()}
    return {name: number for name, number in parsed.items() if number}


def _convert_to_floats(shares: JSONObject) -> JSONObject:
    return {resource: float(amount) for resource, amount in shares.items()}


def _normalize_unordered_list(items: Any) -> list[str]:
    rows = []
    for item in items or []:
        if isinstance(item, Mapping) and "size" in item:
            item = [item.get("type"), item.get("size"), item.get("numa")]
        elif isinstance(item, Mapping) and isinstance(item.get("nodes"), list):
            item = {**item, "nodes": sorted(item["nodes"])}
        rows.append(json.dumps(item, sort_keys=True))
    return sorted(rows)


def _describe_mismatch(actual: Any, expected: Any, path: str) -> str:
    return f"{path or 'output'}: {_format_truncated_json(actual)}, expected {_format_truncated_json(expected)}"


def _format_truncated_json(value: Any) -> str:
    text = json.dumps(value, sort_keys=True)
    return text if len(text) <= 160 else text[:157] + "..."
