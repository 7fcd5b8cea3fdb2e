"""Replays `startup` records, which check whether the agent can start with a given configuration and no saved state."""

from collections.abc import Mapping
from typing import Any

from pinfold.policies.grants import fresh
from pinfold.reconcile.decision_log.node import JSONObject, cpu_facts, decode_config, start_or_error
from pinfold.tools.replay.runner import Context


def replay(record_input: JSONObject, context: Context) -> Mapping[str, Any]:
    """Return the reserved, allocatable and shared CPUs of a node without pods, or `{"stage", "error"}` if startup fails."""
    managers, error = start_or_error(context.machine(record_input["topology"]), decode_config(record_input["config"]))
    if managers is None:
        return error
    return {**cpu_facts(managers), "default_cpus": str(fresh(managers).cpu.default)}
