"""Replays `take_cpus` records. Each record describes one call of the CPU selection algorithm."""

from collections.abc import Mapping
from typing import Any

from pinfold.errors import BadInputError
from pinfold.model.cpuset import CPUSet
from pinfold.policies.cpumanager.assignment import NotEnoughCPUs, PickOptions, take_cpus
from pinfold.reconcile.decision_log.node import JSONObject
from pinfold.tools.replay.runner import Context


def _read_two_valued_field(record_input: JSONObject, field: str, true_value: str, false_value: str) -> bool:
    """Return True if the field's value is `true_value`, and False if it is `false_value` (the default).

    Raises BadInputError for any other value.
    """
    value = record_input.get(field, false_value)
    if value not in (true_value, false_value):
        raise BadInputError(f"{field} {value!r} is neither {true_value!r} nor {false_value!r}")
    return bool(value == true_value)


def _read_integer_field(record_input: JSONObject, field: str, minimum: int) -> int:
    value = record_input.get(field)
    if value is None and field != "n":
        return minimum
    if type(value) is not int or value < minimum:
        raise BadInputError(f"{field} {value!r} must be an integer of {minimum} or more")
    return value


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Replay one CPU selection. Return the selected `cpus`, or `error` if the request cannot be satisfied.

    `min_numa_nodes` is optional in the input. Raises BadInputError if a field has an invalid value.
    """
    options = PickOptions(
        distribute_across_numa=_read_two_valued_field(record_input, "algo", "distributed", "packed"),
        distribute_across_cores=_read_two_valued_field(record_input, "sort", "spread", "packed"),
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
