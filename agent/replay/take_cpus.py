"""Replays `take_cpus` records, each one call of the CPU selection algorithm."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from agent.errors import BadInputError
from agent.model.cpuset import CPUSet
from agent.policy.cpumanager.assignment import NotEnoughCPUs, PickOptions, take_cpus
from agent.replay.runner import Context, JSONObject


def _field_equals(record_input: JSONObject, field: str, word: str, other: str) -> bool:
    """Return True if the field's value is `word`, and False if it is `other` (the default).

    Raises BadInputError for any other value.
    """
    value = record_input.get(field, other)
    if value not in (word, other):
        raise BadInputError(f"{field} {value!r} is neither {word!r} nor {other!r}")
    return bool(value == word)


def _read_integer_field(record_input: JSONObject, field: str, least: int) -> int:
    value = record_input.get(field)
    if value is None and field != "n":
        return least
    if type(value) is not int or value < least:
        raise BadInputError(f"{field} {value!r} must be an integer of {least} or more")
    return value


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay one CPU selection. Return the selected `cpus`, or `error` if the request cannot be satisfied.

    `min_numa_nodes` is optional in the input. Raises BadInputError if a field has an invalid value.
    """
    options = PickOptions(
        distribute_across_numa=_field_equals(record_input, "algo", "distributed", "packed"),
        distribute_across_cores=_field_equals(record_input, "sort", "spread", "packed"),
        prefer_uncore=bool(record_input.get("prefer_uncore")),
        cpu_group_size=_read_integer_field(record_input, "cpu_group_size", 1),
    )
    try:
        cpus = take_cpus(
            context.machine(record_input["topology"]).topology,
            CPUSet.parse(record_input["available"]),
            _read_integer_field(record_input, "n", 0),
            options,
            min_numa_nodes=_read_integer_field(record_input, "min_numa_nodes", 0),
        )
    except NotEnoughCPUs as error:
        return {"error": str(error)}
    return {"cpus": str(cpus)}
