"""The loop around `decide` that the test nodes of this package share. Each subclass only says how its pods are observed."""

from dataclasses import replace

from pinfold.checkpoints.repair.plan import DEFAULT_TOLERANCE_BYTES
from pinfold.model.state import State
from pinfold.policies.grants import fresh
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.decide import decide
from pinfold.reconcile.decision_log.rounds import DecisionRound
from pinfold.reconcile.devices.assigned import AlignmentCache
from pinfold.reconcile.observation import Decision, Observation, Plan
from tests.harness.states import EPOCH


class DecidingNode:
    """A node that passes the result of each reconciliation to the next one, as the agent does."""

    def __init__(self, managers: Managers, node: NodeCapacity) -> None:
        self.managers, self.node = managers, node
        self.plan = Plan(State(EPOCH, grants=fresh(managers)))
        self.alignments = AlignmentCache()
        self.last_round: DecisionRound | None = None

    @property
    def state(self) -> State:
        return self.plan.state

    @state.setter
    def state(self, state: State) -> None:
        self.plan = replace(self.plan, state=state)

    @property
    def refused(self):
        return self.plan.refused

    def decide(self, seen: Observation, *, retry: bool = False) -> list[Decision]:
        managers, node, state, refused = self.managers, self.node, self.state, self.refused
        self.plan = decide(managers, node, state, seen, refused, retry=retry, alignments=self.alignments)
        self.last_round = DecisionRound(managers, node, DEFAULT_TOLERANCE_BYTES, state, refused, seen, self.plan, retry)
        return list(self.plan.decisions)
