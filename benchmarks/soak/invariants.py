"""The invariants that every state must satisfy."""

from collections.abc import Iterator

from pinfold.model.cpuset import CPUSet
from pinfold.model.state import State
from pinfold.policies.managers import Managers


def broken(state: State, managers: Managers) -> Iterator[str]:
    """Yield a message for each invariant that the state violates."""
    cpu, memory = state.grants.cpu, state.grants.memory
    seen = CPUSet()
    for uid in sorted({*cpu.entries, *cpu.pod_entries}):
        held = cpu.held_by(uid)
        if held & seen:
            yield f"CPUs {held & seen} of pod {uid} have two owners"
        seen |= held
    if seen & cpu.default:
        yield f"CPUs {seen & cpu.default} are exclusive and shared"
    online = managers.machine.topology.all
    if (lost := online - seen - cpu.default) and managers.cpu is not None:
        yield f"CPUs {lost} belong to no pool and no pod"
    if managers.cpu is not None and (taken := seen & managers.cpu.reserved):
        yield f"reserved CPUs {taken} are exclusive"
    for uid in sorted({*cpu.entries, *cpu.pod_entries, *memory.entries, *memory.pod_entries} - state.pods.keys()):
        yield f"pod {uid} has an allocation but no record"
