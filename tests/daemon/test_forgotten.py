"""The agent retains no name or UID of a terminated pod anywhere in memory, which would be an unbounded leak."""

import gc
import random
import re
import types
from collections import deque
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.soak.simulated import MANIFESTS, PODS, World, counting

pytestmark = pytest.mark.long

SECONDS = 90  # by the simulated clock; some 100 pods more than there are at once
_NAME = re.compile(r"\b(?:static|pod)-\d+\b")


def test_terminated_pods_leave_no_references_in_memory(tmp_path: Path) -> None:
    world = World(tmp_path, random.Random(1))
    with counting(), world.living() as agent:
        for _ in range(SECONDS):
            world.turn(agent)
        came = world.done["pod added"] + world.done["manifest added"]
        world.empty(agent)
        texts = list(_texts(agent.daemon))
        remembered = {name for text in texts for name in _NAME.findall(text)}
    assert came > 2 * (PODS + MANIFESTS)
    assert "soak" in texts, "the walk reaches what the agent holds"
    # the last view and the last plan may still show who was there before everything ended
    assert len(remembered) <= PODS + MANIFESTS + 5


def _texts(root: object) -> Iterator[str]:
    """Return every string reachable from an object, except in bounded queues, which retain the newest entries by design."""
    seen: dict[int, object] = {}  # with the objects, so that no id comes twice
    stack = [root]
    while stack:
        each = stack.pop()
        if id(each) in seen or isinstance(each, types.ModuleType | types.BuiltinFunctionType | type):
            continue
        seen[id(each)] = each
        match each:
            case str():
                yield each
            case bytes():
                yield each.decode("latin-1")
            case types.FunctionType():
                stack += each.__closure__ or ()
            case deque(maxlen=int()):
                continue
            case _:
                stack += gc.get_referents(each)
