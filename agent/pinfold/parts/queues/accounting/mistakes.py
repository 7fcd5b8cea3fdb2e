"""Lists the mistakes in the files of `queues.objects`, for `pinfold config check` and the agent's status.

Each message names the file, the field and the remedy.

What a mistake means for the manifest pods of the queue, of which the unchecked ones wait unless `queues.failOpen` is set:
* Error: a file is missing, is not YAML, or has become empty. The last objects that were read apply until a restart.
* Error: a Queue is invalid, has a missing parent, or is in a cycle. Its pods are unchecked.
* Error: two Queues have the same name. The first one applies.
* Warning: no Queue is defined, a file or object is skipped, or `spec`, `resources` or `parentQueue` is misspelt or misplaced.
  The pods are unchecked.
* Warning: a Queue has no `resources`, or a negative bound other than -1. That value limits nothing.
* Warning: another key is unknown, or a quota or limit is omitted. The value is 0.
* Warning: an amount seems to have the wrong unit, or a limit is below its quota. The values apply as written.

`pinfold config check` fails on an error only if `queues.enabled` is set. With `--sysroot`, a missing path is only a warning.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from pinfold.errors import AgentError, BadInputError
from pinfold.model.problems import Problem
from pinfold.model.text.spelling import find_similar
from pinfold.parts.queues.formats.queue_objects import QueueObjects
from pinfold.parts.queues.formats.queue_warnings import ObjectWarning
from pinfold.parts.queues.rules.tree import QueueRefusal, QueueTree, build
from pinfold.parts.queues.values import RESOURCES, Queue, ResourceName

_MAX_SUGGESTIONS = 200  # a search for a similar name among more queues would delay the checks


@dataclass(frozen=True, slots=True)
class Mistakes:
    """What is wrong with a set of objects."""

    errors: tuple[AgentError, ...] = ()  # files and objects that cannot be used
    warnings: tuple[ObjectWarning, ...] = ()

    def problems(self) -> list[Problem]:
        """Return the messages for the agent's status."""
        return [
            *map(Problem.from_error, self.errors),
            *(Problem(warning.text) for warning in self.warnings if warning.is_problem),
        ]


def find_mistakes(objects: QueueObjects, *, is_partial: bool = False) -> Mistakes:
    """Return the mistakes in objects that were read from files.

    is_partial: whether an API server provides further objects, so that a name need not be among these.
    """
    invalid_names = {invalid.name for invalid in objects.invalid if invalid.kind == "Queue"}
    tree, rejected = build(objects.queues, invalid_names)
    errors = list(objects.problems)
    for problem in rejected:
        if not is_partial or problem.refusal not in (QueueRefusal.MISSING_PARENT, QueueRefusal.REFUSED_PARENT):
            field = "metadata.name" if problem.refusal is QueueRefusal.DUPLICATE else "spec.parentQueue"
            subject = _locate(objects, "Queue", problem.queue)
            errors.append(BadInputError(f"{subject}: {field}: {problem.message}", hint=problem.hint))
    warnings = [*objects.unknown_keys, *objects.warnings]
    has_gpu_bounds = bounds_gpus(objects.queues)
    for queue in tree.queues.values():
        warnings += _check_limits(queue, tree, _locate(objects, "Queue", queue.name), has_gpu_bounds=has_gpu_bounds)
    if not is_partial:
        warnings += _check_pod_groups(objects, tree)
    return Mistakes(tuple(errors), tuple(warnings))


def bounds_gpus(queues: Iterable[Queue]) -> bool:
    """Return whether any queue has a quota or a limit of some GPUs."""
    return any(max(queue.deserved.gpu, queue.limit.gpu) > 0 for queue in queues)


def _locate(objects: QueueObjects, kind: str, name: str) -> str:
    files = ", ".join(objects.files.get((kind, name), ()))
    return f"{files}: {kind} {name}" if files else f"{kind} {name}"


def _check_limits(queue: Queue, tree: QueueTree, subject: str, *, has_gpu_bounds: bool) -> Iterator[ObjectWarning]:
    parent = tree.queues.get(queue.parent)
    for position, resource in enumerate(RESOURCES if queue.has_resources else ()):
        path = f"{subject}: spec.resources.{resource}"
        if resource in queue.unset_limits:
            text = f"{path}.limit is not set, which counts as 0; set it to an amount, or to -1 for no limit"
            is_problem = resource is not ResourceName.GPU or has_gpu_bounds  # a host without GPUs needs none
            yield ObjectWarning("Queue", queue.name, "limit", text, is_problem)
        if parent is None or resource in parent.unset_limits:
            continue
        if 0 <= parent.limit[position] < queue.deserved[position]:
            text = f"{path}.quota is above the limit of its parent {parent.name}; lower the quota, or raise that limit"
            yield ObjectWarning("Queue", queue.name, "quota", text)


def _check_pod_groups(objects: QueueObjects, tree: QueueTree) -> Iterator[ObjectWarning]:
    classes = tuple(priority_class.name for priority_class in objects.priority_classes)
    for group in objects.pod_groups:
        if ("PodGroup", group.name) not in objects.files:
            continue  # derived from its pods
        subject = _locate(objects, "PodGroup", group.name)
        if group.queue and (why := describe_wrong_queue(group.queue, tree)):
            yield ObjectWarning("PodGroup", group.name, "queue", f"{subject}: spec.queue: {why}")
        if group.priority_class and group.priority_class not in classes:
            why = f"PriorityClass {group.priority_class} does not exist; correct the name, or define it"
            yield ObjectWarning(
                "PodGroup", group.name, "priorityClassName", f"{subject}: spec.priorityClassName: {why}"
            )


def describe_wrong_queue(name: str, tree: QueueTree) -> str:
    """Return why a pod should not name this queue, and what to do; "" if it may."""
    if name not in tree.queues:
        return f"queue {name} does not exist; {advise_on_unknown_queue(name, tree)}"
    if children := tree.children.get(name):
        return f"queue {name} has child queues, and only those get a fair share; use one of them, such as {children[0]}"
    return ""


def advise_on_unknown_queue(name: str, tree: QueueTree) -> str:
    """Return what to do about the name of a queue that is not in the tree."""
    similar = find_similar(name, tuple(tree.queues), 0.7) if len(tree.queues) <= _MAX_SUGGESTIONS else ""
    advice = "correct the name, or define a Queue with that metadata.name"
    return f"did you mean {similar}? Otherwise, {advice}" if similar else advice
