"""The accountant's resize check, which uses current queue usage and reservations, and detects incomplete data."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import StrEnum

from agent.model.pod import Pod, PodStatus
from agent.model.queue import (
    POD_GROUP_ANNOTATION,
    PodGroup,
    Preemptibility,
)
from agent.policy.pods.kai import pod_preemptibility
from agent.policy.pods.requests import resize_infeasible
from agent.queues.accounting.accountant import Accountant
from agent.queues.accounting.ledger import Ledger, LedgerOptions, admit
from agent.queues.accounting.queue_status import larger_charge
from agent.queues.rules.charge import (
    NO_AMOUNTS,
    PodCharge,
    QueueAmounts,
    amounts_held,
    occupies,
)
from agent.queues.rules.resize_admission import (
    NOTHING,
    CPUMemory,
    QueueCharge,
    ResizeAnswer,
    ResizeReason,
    decide_resize,
)
from agent.queues.rules.workloads import Directory, is_preemptible, pod_group_of, queue_of, uid_of


class Unready(StrEnum):
    """The reason why a resize cannot be checked yet."""

    NO_OBJECTS = "queues and pod groups have not been read yet"
    LEDGER_LOST = "reservations of admitted resizes may have been lost; waiting until those reservations expire"
    OUTDATED = "the accountant cannot reach the API server, so its queues and pods are out of date"
    POD_UNKNOWN = "the accountant has not seen this pod in its API server watch"
    NODES_MISSING = "not every node has reported yet, and Queue.status does not contain the queues' allocations"
    INVALID_INPUT = "an object that the check depends on is invalid or cannot be listed"


def decide(
    accountant: Accountant, old: Pod, new: Pod, now: float, *, reserve: bool = True
) -> tuple[ResizeAnswer, Unready | None, Ledger]:
    """Decide whether to admit a pod resize, without modifying the accountant.

    reserve: whether to add a reservation to the returned ledger if the resize is admitted. False is a dry run.

    Returns a tuple of:
    - the decision;
    - the reason why the accounting data is incomplete, or None;
    - the ledger, which the caller must save before it responds.
    """
    reserve = reserve and not _is_resize_superseded(accountant, old, new)
    old = _without_outdated_status(accountant, old)
    group = pod_group_of(old, accountant.directory)
    queue = "" if group is None else group.queue
    path = [each.name for each in accountant.accounting.totals.tree.path(queue)]
    charges, options = (
        _compute_queue_charges(accountant, path, now, _resources_freed_by_downsize(accountant, old)),
        accountant.options,
    )
    directory = accountant.directory if group is None else _with_pod_preemptibility(accountant, group, old)
    if group is not None and accountant.accounting.charge_of(uid_of(old)) is None:
        is_protected = not is_preemptible(directory.pod_groups[group.namespace, group.name], directory)
        own = QueueCharge(occupies(old), occupies(old) if is_protected else NOTHING)
        charges = {name: larger_charge(each, own) for name, each in charges.items()}  # a queue holds at least this pod
    if options.ledger is None:
        answer, ledger = decide_resize(old, new, directory, options.resize, charges), accountant.ledger
    else:
        args = (directory, options.resize, options.ledger, charges, _get_charged_pod_size(accountant, old), now)
        answer, ledger = admit(accountant.ledger, old, new, *args)
    unready = _find_not_ready_reason(accountant, queue, now) if _needs_complete_accounting(accountant, answer) else None
    if unready is None and accountant.unknown.affecting(old, answer):
        unready = Unready.INVALID_INPUT
    return answer, unready, ledger if reserve else accountant.ledger


def is_pod_known(accountant: Accountant, pod: Pod) -> bool:
    """Return whether the API server has a pod with this UID, name and pod group."""

    def get_name_and_pod_group(pod_object: Pod) -> tuple[str, str | None]:
        return pod_object.namespaced_name, pod_object.annotations.get(POD_GROUP_ANNOTATION)

    return (known := accountant.observed.pods.get(uid_of(pod))) is not None and get_name_and_pod_group(
        known
    ) == get_name_and_pod_group(pod)


def _with_pod_preemptibility(accountant: Accountant, group: PodGroup, pod: Pod) -> Directory:
    """Return the pod group index to use for checking this pod's resize.

    If the pod's group is semi-preemptible, the result is a copy in which the group has this pod's preemptibility.
    """
    key, directory = (group.namespace, group.name), accountant.directory
    if (core := accountant.cores.get(key)) is None:
        return directory
    own = Preemptibility.NON_PREEMPTIBLE if pod.namespaced_name in core else Preemptibility.PREEMPTIBLE
    return replace(directory, pod_groups={**directory.pod_groups, key: replace(group, preemptibility=own)})


def _without_outdated_status(accountant: Accountant, pod: Pod) -> Pod:
    """Return the pod without the resource sizes in its status if its node has since reported a smaller size.

    In that case a downsize has completed, and the freed quota may already be in use.
    """
    uid = uid_of(pod)
    charge, reservation = accountant.accounting.charge_of(uid), accountant.ledger.reservations.get(uid)
    if charge is None or not accountant.accounting.is_reported(uid) or resize_infeasible(pod):
        return pod
    known = charge.allocated.cpu_memory()
    if reservation is not None:
        known = CPUMemory(*map(max, known, reservation.target))
    if all(amount <= found for amount, found in zip(occupies(pod), known, strict=True)):
        return pod
    status = replace(pod.status, container_statuses=(), allocated_resources=None, resources=None)
    return replace(pod, status=status)


def _is_resize_superseded(accountant: Accountant, old_pod: Pod, new_pod: Pod) -> bool:
    """Return whether the resize lost a race with another pod update. The API server retries such a resize."""
    stored = accountant.observed.pods.get(uid_of(old_pod))
    return stored is not None and old_pod.generation < new_pod.generation <= stored.generation


def refuse_growth(accountant: Accountant, resizes: Iterable[tuple[Pod, Pod]], now: float) -> dict[str, str]:
    """Check resizes of manifest pods against their queues, and return the rejection messages by "namespace/name".

    These pods come from the agent's manifest files, so no API server has admitted the resizes. Each pod belongs to
    the queue in its label, regardless of its scheduler.

    resizes: an (old pod, new pod) pair for each resize.
    """
    rejected, ledger = dict[str, str](), Ledger()
    for old, new in resizes:
        answer, _, ledger = decide_manifest_resize(accountant, old, new, now, ledger)
        if not answer.allowed:
            rejected[old.namespaced_name] = answer.message
    return rejected


def decide_manifest_resize(
    accountant: Accountant, before: Pod, after: Pod, now: float, ledger: Ledger
) -> tuple[ResizeAnswer, str, Ledger]:
    """Decide whether to admit the resize of one manifest pod; see `refuse_growth`.

    ledger: the resizes that were admitted since the node's last report.

    Returns the decision, the reason why the resize cannot be checked or "", and the ledger with this resize.
    """
    options, group = accountant.options, pod_group_of(before, accountant.directory)
    queue = queue_of(before, group, options.queue_label, before.scheduler_name)
    if queue not in accountant.directory.queues and queue not in accountant.unknown.queues:
        message = f"the pod's queue {queue} does not exist" if queue else "the pod is not in a queue"
        return ResizeAnswer(True, ResizeReason.NO_POD_GROUP, message, {}, pod_allocated=True), "", ledger
    if group is None:
        kind = Preemptibility.NON_PREEMPTIBLE if pod_preemptibility(before) is False else Preemptibility.PREEMPTIBLE
        group = PodGroup(before.namespace, before.name, queue, preemptibility=kind)
    groups = {**accountant.directory.pod_groups, (group.namespace, group.name): group}
    directory = replace(accountant.directory, pod_groups=groups)
    old, new = (
        replace(
            pod,
            annotations={**pod.annotations, POD_GROUP_ANNOTATION: group.name},
            scheduler_name=options.resize.scheduler_name,
            status=PodStatus("Running"),
        )
        for pod in (before, after)
    )
    path = [each.name for each in accountant.accounting.totals.tree.path(queue)]
    charges = _compute_queue_charges(accountant, path, now, _resources_freed_by_downsize(accountant, old))
    answer, ledger = admit(ledger, old, new, directory, options.resize, LedgerOptions(), charges, occupies(old), now)
    why = accountant.unknown.affecting(old, answer) if answer.allowed else ""
    if why and not options.fail_open:
        message = f"resize rejected: pod {before.namespaced_name}: cannot be checked: {why}"
        return replace(answer, allowed=False, reason=ResizeReason.REJECTED, message=message), why, ledger
    return answer, why, ledger


def _resources_freed_by_downsize(accountant: Accountant, pod: Pod) -> PodCharge | None:
    """Return the resources freed by a downsize that the pod's node has not reported yet.

    This is the size that the queue counts for the pod, minus the pod's current size. If the pod is upsized again,
    this amount is reused before any additional quota.
    """
    charge = accountant.accounting.charge_of(uid_of(pod))
    if charge is None:
        return None
    held = amounts_held(pod)
    less = QueueAmounts(max(0, charge.allocated.cpu - held.cpu), max(0, charge.allocated.memory - held.memory))
    return None if less == NO_AMOUNTS else charge._replace(allocated=less, requested=NO_AMOUNTS)


def _compute_queue_charges(
    accountant: Accountant, queue_names: Iterable[str], now: float, excluded_charge: PodCharge | None = None
) -> dict[str, QueueCharge]:
    """Return the usage of the named queues for the resize check, excluding reservations.

    excluded_charge: a pod's resources to subtract from its queue and that queue's ancestors.
    """
    complete, totals, watch = accountant.is_complete(now), accountant.accounting.totals, accountant.status_watch
    less = set() if excluded_charge is None else {queue.name for queue in totals.tree.path(excluded_charge.queue)}
    return {
        name: watch.charge(
            queue,
            totals.of(name)
            if excluded_charge is None or name not in less
            else totals.of(name).without(excluded_charge),
            complete=complete,
            now=now,
        )
        for name in queue_names
        if (queue := accountant.directory.queues.get(name)) is not None
    }


def _find_not_ready_reason(accountant: Accountant, queue: str, now: float) -> Unready | None:
    """Return why an upsize in this queue cannot be checked yet, or None if it can be checked."""
    if not accountant.has_objects:
        return Unready.NO_OBJECTS
    if accountant.ledger_watch.is_lost(now):
        return Unready.LEDGER_LOST
    if accountant.is_outdated(now):
        return Unready.OUTDATED
    if accountant.is_complete(now):
        return None
    path = accountant.accounting.totals.tree.path(queue)
    return None if all(each.status.allocated for each in path) else Unready.NODES_MISSING


def _needs_complete_accounting(accountant: Accountant, decision: ResizeAnswer) -> bool:
    """Return whether more complete accounting data could change the result of a resize check.

    A rejection cannot change, because more data can only increase a queue's usage.
    """
    if not accountant.has_objects:
        return decision.reason is ResizeReason.POD_GROUP_NOT_FOUND and bool(decision.delta)
    return decision.reason is ResizeReason.FITS


def _get_charged_pod_size(accountant: Accountant, pod: Pod) -> CPUMemory:
    """Return the size that a pod counts against its queue, falling back to the size in the Pod object."""
    charge = accountant.accounting.charge_of(uid_of(pod))
    return occupies(pod) if charge is None else charge.allocated.cpu_memory()
