"""Records the iterations of a node, and compares them with their replay."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from pinfold.model.quantity import Quantity
from pinfold.model.state import Epoch, State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.decision_log.records import can_follow, decision_record, topology_record
from pinfold.reconcile.observation import Observation, RejectedPod
from pinfold.tools.replay.check import Tally, check
from pinfold.tools.replay.runner import Context, answer
from tests.harness.nodes import PODS_ON, node
from tests.policies.cpu_machines import regular

ROOM = NodeCapacity({}, {name: Quantity.of(amount) for name, amount in (("cpu", 7), ("memory", 2**50), ("pods", 4))})
NODE = node(regular(8, sockets=2, numa=2), memory_policy="Static", feature_gates=PODS_ON)


def record_iterations(
    managers: Managers, wanted: Sequence[Sequence[DesiredPod]], **seen: Any
) -> Iterator[dict[str, Any]]:
    """Return the records of successive loop iterations, chained with `follows` as the daemon writes them."""
    machine = topology_record(managers.machine)
    yield machine
    state, start = State(Epoch(0, "0" * 16), grants=fresh(managers)), ""
    refused: Mapping[str, RejectedPod] = {}
    for number, pods in enumerate(wanted):
        plan = decide(managers, ROOM, state, Observation(pods, **seen), refused)
        follows = can_follow(plan.decisions)
        record = decision_record(
            f"look-{number}", machine["id"], managers.config, ROOM, start or state, plan.state, plan.decisions
        )
        state, refused = plan.state, plan.refused
        start = start if record is None else f"look-{number}"
        if record is not None:
            yield record
        if not follows:
            start = ""


def differences(records: Sequence[dict[str, Any]]) -> list[str]:
    """Serialize and replay the records, and return the differences."""
    context, tally = Context(), Tally()
    found = (check(record, answer(record, context), tally) for record in map(json.loads, map(json.dumps, records)))
    return [difference for difference in found if difference]
