"""Replays `checkpoint` records, which parse and verify a kubelet checkpoint file."""

from collections.abc import Mapping
from typing import Any

from pinfold.checkpoints.formats.kubelet.cpu_manager import read_cpu_checkpoint
from pinfold.checkpoints.formats.kubelet.go_json import as_text
from pinfold.checkpoints.formats.kubelet.memory_manager import read_memory_checkpoint
from pinfold.errors import BadInputError
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.tools.replay.runner import Context

READERS = frozendict(cpu=read_cpu_checkpoint, memory=read_memory_checkpoint)


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Parse the checkpoint file in a record, and return its verification result and its state.

    The result does not depend on the machine or the configuration.

    Raises BadInputError if the record's `manager` field is neither "cpu" nor "memory".
    """
    manager = record_input["manager"]
    if manager not in READERS:
        raise BadInputError(f"manager {manager!r} is neither cpu nor memory")
    reading = READERS[manager](as_text(record_input["file"]).encode("utf-8"))
    return {"verdict": reading.verdict, "state": _stringify_numa_ids(reading.fields)}


def _stringify_numa_ids(fields: Mapping[str, Any] | None) -> Mapping[str, Any] | None:
    """Return the fields with the NUMA IDs in `machineState` as strings, as JSON requires."""
    if fields is None or not fields.get("machineState"):
        return fields
    return {**fields, "machineState": {str(node): tables for node, tables in fields["machineState"].items()}}
