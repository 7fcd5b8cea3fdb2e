"""Replays records in order, producing one result per record. An invalid record produces an error result.

Each record kind has a handler in this package, which is imported on first use.
"""

import importlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from pinfold.errors import AgentError, BadInputError
from pinfold.reconcile.decision_log.node import JSONObject, decode_machine
from pinfold.topology.machine import Machine

_FUNCTIONS: Mapping[str, str] = frozendict(
    topology="topology:replay",
    take_cpus="take_cpus:replay",
    topology_hints="topology_hints:replay",
    startup="startup:replay",
    admission="admission:replay",
    reconciliation="reconciliation:replay",
    checkpoint="checkpoint:replay",
    effective_requests="pods:effective_requests",
    pod_qos="pods:qos_classes",
    fair_share="queues:fair_share",
    reclaimable="queues:reclaim_scenario",
    queue_order="queues:queue_order",
    resize_admission="queues:resize_admission",
    capacity_policy="queues:capacity_policy",
)
MAX_LINE_BYTES = 64 * 1024 * 1024  # far larger than any real record
# raised if a field is missing or has the wrong type or size; only that record fails
BAD_RECORD = (
    KeyError,
    TypeError,
    ValueError,
    AttributeError,
    IndexError,
    ArithmeticError,
    RecursionError,
    AssertionError,
)

_INVALID_UTF8 = re.compile("[\udc80-\udcff]")  # invalid UTF-8 bytes, as the surrogateescape handler represents them


@dataclass
class Context:
    """The state that is shared between the records of one replay."""

    machines: dict[str, Machine] = field(default_factory=dict)  # by the ID of their `topology` record
    profile: str = "0.18"  # the profile of the queue rules: "0.18", "0.19" or "main"
    is_checking: bool = False  # whether the results are only compared with `want`
    # whether the result of each operation has the node's allocations, whose size grows with the node's pods
    reports_states: bool = True
    record: JSONObject = frozendict()  # the one being replayed
    # the ID of the last record that the next one may follow, and the resulting node state
    last: tuple[str, Any] | None = None

    def machine(self, ref: str | JSONObject) -> Machine:
        """Return the machine for a topology ID or an inline topology object.

        Raises BadInputError if no earlier record defined the ID.
        """
        if not isinstance(ref, str):
            return decode_machine(ref)
        if ref not in self.machines:
            raise BadInputError(f"topology {ref!r} is not defined by an earlier record of kind topology")
        return self.machines[ref]

    def follow(self, record_input: JSONObject) -> Any:
        """Return the node as the record in `follows` has left it. Raises BadInputError if that was not the last one."""
        if self.last is None or self.last[0] != record_input["follows"]:
            raise BadInputError(f"this record must directly follow record {record_input['follows']!r}")
        return self.last[1]


type Handler = Callable[[JSONObject, Context], Mapping[str, Any]]


def handler(kind: str) -> Handler | None:
    """Return the handler for this record kind, or None if the kind is unknown."""
    if kind not in _FUNCTIONS:
        return None
    module, _, name = _FUNCTIONS[kind].partition(":")
    return cast(Handler, getattr(importlib.import_module(f"pinfold.tools.replay.{module}"), name))


def answer(record: object, context: Context) -> dict[str, Any]:
    """Replay one decoded record, and return `{"kind", "id", "output"}`.

    If the record is invalid, the result has "error" in place of "output".
    """
    if not isinstance(record, Mapping):
        return {"kind": None, "id": None, "error": f"a record must be a JSON object, not {type(record).__name__}"}
    kind, ident = record.get("kind"), record.get("id")
    line: dict[str, Any] = {"kind": kind, "id": ident}
    decide = handler(kind) if isinstance(kind, str) else None
    if decide is None:
        return {**line, "error": f"unknown kind {kind!r}"}
    record_input = record.get("input")
    if not isinstance(record_input, Mapping):
        return {**line, "error": "input is missing or not an object"}
    try:
        if kind == "topology":
            context.machines[str(ident)] = decode_machine(record_input)
        context.record = record
        context.reports_states = not context.is_checking or _checks_states(record)
        return {**line, "output": decide(record_input, context)}
    except AgentError as error:
        return {**line, "output": {"error": str(error)}}
    except BAD_RECORD as error:
        return {**line, "error": f"bad record: {type(error).__name__}: {error}"}


def _checks_states(record: JSONObject) -> bool:
    """A record in the log of a release up to 0.10.0 expects only the outcome of each operation."""
    match record:
        case {"input": {"before": _} | {"follows": _}, "want": {"ops": list(ops)}} if "want_later" not in record:
            return any(not isinstance(op, Mapping) or "state" in op for op in ops)
    return True


def answers(lines: Iterable[str], context: Context) -> Iterator[tuple[object, dict[str, Any]]]:
    """Replay each non-blank line, and yield the decoded record with its result.

    lines: the JSON lines of a record file, decoded with surrogateescape so that invalid UTF-8 can be reported.
    """
    for text in lines:
        if not text.strip():
            continue
        record: object = None
        if len(text) > MAX_LINE_BYTES:
            yield None, {"kind": None, "id": None, "error": f"record longer than {MAX_LINE_BYTES} bytes"}
            continue
        if not text.isascii() and _INVALID_UTF8.search(text):
            yield None, {"kind": None, "id": None, "error": "not UTF-8"}
            continue
        try:
            record = json.loads(text)
        except (ValueError, RecursionError) as error:
            yield None, {"kind": None, "id": None, "error": f"invalid JSON: {error}"}
            continue
        yield record, answer(record, context)
