"""Builds resize requests for an accountant with a ledger."""

from dataclasses import replace

from pinfold.model.pod import Pod
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.resize_check import decide
from pinfold.parts.queues.rules.resize_admission import ResizeReason
from tests.parts.queues.pods import pod

ROOM = 10  # cores of the queue `leaf`


def stored(
    uid: str, cores: int, generation: int, *, actual: int | None = None, reason: str = "", about: int = 0
) -> Pod:
    """Build a pod as the API server stores it.

    about: the generation that its pending resize condition refers to.
    """
    sizes = {"cpu": str(cores if actual is None else actual)}
    found = pod({"cpu": str(cores)}, actual=(sizes,), reason=reason)
    conditions = tuple(replace(each, observed_generation=about) for each in found.status.conditions)
    status = replace(found.status, conditions=conditions)
    return replace(found, uid=uid, name=uid, node_name="n0", generation=generation, status=status)


def ask(found: Accountant, old: Pod, cores: int, now: float = 1) -> ResizeReason:
    new = stored(old.uid, cores, old.generation + 1, actual=old.containers[0].resources.requests["cpu"].value())
    answer, _, found.ledger = decide(found, old, new, now)
    return answer.reason
