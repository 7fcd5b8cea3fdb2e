"""Test helpers that start and reconcile a StateManager on a real state directory, without sockets or threads."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from pinfold.checkpoints.files import FileOps
from pinfold.checkpoints.store import StateStore
from pinfold.daemon.decide.node_rules import NodeRules
from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.initial_state import load_saved_state
from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.model.state import State
from pinfold.pods.desired import DesiredPod
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import NodeCapacity
from pinfold.reconcile.adoption import Running
from pinfold.reconcile.observation import Decision, Observation
from pinfold.support.process.bounded_calls import BoundedCalls
from tests.policies.nodes import machine, managers, policy

T8 = machine({0: "0-7"})


def rules(of: Managers | None = None, **others: object) -> NodeRules:
    """Return the NodeRules for these managers; by default a static policy on eight CPUs."""
    of = of or managers(T8)
    everything = {"cpu": Quantity.parse("9999"), "memory": Quantity.parse("999Ti"), "pods": Quantity.parse("9999")}
    node = NodeCapacity(everything, everything)
    return replace(NodeRules(of, node, policy(of), "this-boot"), **others)  # type: ignore[arg-type]


@contextmanager
def started(
    directory: Path, under: NodeRules | None = None, files: FileOps | None = None, calls: BoundedCalls | None = None
) -> Iterator[StateManager]:
    """Start a StateManager as the agent does, and close it after the block."""
    with StateStore(directory, files) as store:
        yield load_saved_state(store, under or rules(), calls=calls)


def reconcile(
    state_manager: StateManager,
    *pods: Pod,
    alive: Sequence[tuple[str, str]] = (),
    running: Running | None = None,
    **seen: object,
) -> tuple[Decision, ...]:
    """Reconcile once with manifests for these pods.

    alive: the containers that have tasks.
    """
    fresh = [f"fresh-{state_manager.state.generation}-{number}" for number in range(len(pods))]
    observation = Observation(
        [DesiredPod(pod, fingerprint="one") for pod in pods],
        alive=frozenset(alive),
        fresh_uids=fresh,
        now_seconds=100.0,
    )
    return state_manager.reconcile(replace(observation, **seen), running)  # type: ignore[arg-type]


def stored(directory: Path) -> State:
    """Return the state that a starting agent would load."""
    with StateStore(directory) as store:
        return load_saved_state(store, rules()).state


def content(state: State) -> State:
    """Return the state without its epoch and generation."""
    return replace(state, generation=0)
