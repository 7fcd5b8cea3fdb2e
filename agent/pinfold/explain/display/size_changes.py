"""Describes the old and new sizes of a pod's resize, for the status page and `pinfold explain`."""

from collections.abc import Mapping, Sequence

from pinfold.model.pod import Pod, ResourceRequirements, is_memory
from pinfold.model.quantity import Quantity
from pinfold.model.state import PodRecord
from pinfold.model.text.byte_sizes import format_compared_bytes

WHOLE_POD = "(pod)"
_UNSET = ResourceRequirements()


def describe_size_changes(record: PodRecord, arrow: str) -> dict[str, str]:
    """Return the actual, allocated and desired sizes of each changing container or WHOLE_POD, as in "cpu 4 -> 8"."""
    versions = [_sizes_by_container(each) for each in (record.resize.actual, record.pod, record.resize.desired) if each]
    found = {}
    for container in versions[-1]:
        sizes = [each.get(container, _UNSET) for each in versions]
        changes = []
        for resource in sorted({*(*each.requests, *each.limits) for each in sizes}):
            requests = _format_steps(resource, [each.requests.get(resource) for each in sizes], arrow)
            limits = _format_steps(resource, [each.limits.get(resource) for each in sizes], arrow)
            steps = {"": requests} if requests == limits else {" request": requests, " limit": limits}
            changes += [f"{resource}{kind} {text}" for kind, text in steps.items() if text]
        if changes:
            found[container] = ", ".join(changes)
    return found


def _sizes_by_container(pod: Pod) -> Mapping[str, ResourceRequirements]:
    return {WHOLE_POD: pod.resources or _UNSET} | {each.name: each.resources for each in pod.containers}


def _format_steps(resource: str, amounts: Sequence[Quantity | None], arrow: str) -> str:
    """Format successive amounts without repetitions. The result is "" if they are all equal."""
    steps = [each for index, each in enumerate(amounts) if index == 0 or each != amounts[index - 1]]
    known = [each for each in steps if each is not None]
    texts = iter(format_compared_bytes([each.value() for each in known]) if is_memory(resource) else map(str, known))
    return f" {arrow} ".join("none" if each is None else next(texts) for each in steps) if len(steps) > 1 else ""
