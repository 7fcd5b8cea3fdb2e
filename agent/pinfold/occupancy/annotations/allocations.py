"""The annotation in which an agent lists its allocations by pod.

The admission annotation has only what is free. This one tells a scheduler which pods that includes, and what a pod frees when
it ends.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache

from pinfold.checkpoints.formats.state import decode_blocks, decode_set, encode_blocks
from pinfold.model.cpuset import CPUSet
from pinfold.model.derived import IncrementalCache
from pinfold.model.state import Blocks, Grants, PodRecord, ResizeState, State
from pinfold.occupancy.annotations.status import SCHEMA, parse_annotation
from pinfold.policies.grants import holds
from pinfold.policies.managers import Managers
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.resize.feasibility import fits_alone
from pinfold.policies.resize_reservations import waiting_target
from pinfold.reconcile.devices.assigned import is_awaiting
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import compact, encode_member, encode_object, join_object_members

ALLOCATIONS = "pinfold.dev/allocations"
MAX_BYTES = 128 << 10  # half of what Kubernetes allows for all annotations of an object; about 1,000 pods


@dataclass(frozen=True, slots=True)
class Allocation:
    """What one pod holds. An unplaced pod holds nothing."""

    cpus: CPUSet
    memory: Blocks
    resize: str = ""  # WAITING, INFEASIBLE or ""

    @property
    def is_unplaced(self) -> bool:
        return not self.cpus and not self.memory


WAITING, INFEASIBLE = "waiting", "infeasible"


class AllocationsEncoder:
    """An encoder for the annotation that reuses the text of each unchanged pod."""

    def __init__(self) -> None:
        self._texts: IncrementalCache[str, str] = IncrementalCache()

    def encode(self, managers: Managers, state: State) -> str:
        """Return the annotation's value, with the pods in admission order; "" if it would be too large.

        A pod that waits for its devices is omitted, like a pod that the agent has not seen.
        """
        texts = self._texts.update(
            lambda uid: _encode_pod(managers, state, uid),
            state.pods,
            *state.grants.allocation_maps,
            context=(managers,),
        )
        text = encode_object({"schema": SCHEMA, "pods": join_object_members(filter(None, texts.values()))})
        return text if len(text) <= MAX_BYTES else ""


def _encode_pod(managers: Managers, state: State, uid: str) -> str:
    record, grants = state.pods[uid], state.grants
    if not holds(grants, uid) and (record.unplaced is None or is_awaiting(record.unplaced)):
        return ""
    fields = {
        "cpus": str(grants.cpu.held_by(uid)),
        "memory": encode_blocks(charged_blocks(grants.memory, uid)),
        "resize": _classify_resize(managers, grants, record),
    }
    return encode_member(uid, {name: value for name, value in fields.items() if value})


def _classify_resize(managers: Managers, grants: Grants, record: PodRecord) -> str:
    """Return WAITING only for a resize that takes the room that other pods release."""
    if (target := waiting_target(record)) is not None:
        return WAITING if fits_alone(managers, grants, record, target) else INFEASIBLE
    return INFEASIBLE if record.resize.state is ResizeState.INFEASIBLE else ""


def decode_allocations(annotation: str) -> Mapping[str, Allocation]:
    """Return the allocations by pod UID, in admission order. Raises FieldError."""
    return {uid: _decode_pod(compact(each.value)) for uid, each in parse_annotation(annotation)["pods"].entries()}


@lru_cache(maxsize=8192)  # pods on different nodes often have equal allocations
def _decode_pod(text: str) -> Allocation:
    root = Field(json.loads(text), "pods")
    cpus, memory = root.get("cpus"), root.get("memory")
    return Allocation(
        cpus.decoded(decode_set) if cpus.present else CPUSet(),
        memory.decoded(decode_blocks) if memory.present else (),
        root.get("resize").text(),
    )
