"""Checks a resize against an accountant's charges and ledger, and says when it knows too little to do so."""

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
from agent.queues.rules.charge import (
    NO_AMOUNTS,
    PodCharge,
    QueueAmounts,
    amounts_held,
    occupies,
)
from agent.queues.rules.resize_admission import (
    CPUMemory,
    QueueCharge,
    ResizeAnswer,
    ResizeReason,
    decide_resize,
)
from agent.queues.rules.workloads import Directory, pod_group_of, queue_of, uid_of


class Unready(StrEnum):
    """Why a resize cannot be judged yet."""

    NO_OBJECTS = "queues and pod groups have not been read yet"
    LEDGER_LOST = "reservations of admitted resizes may have been lost, they are waited for"
    OUTDATED = "the API server does not answer the accountant, so what it knows of queues and pods is too old"
    POD_UNKNOWN = "the accountant has not seen this pod at the API server"
    NODES_MISSING = "not every node has reported yet, and Queue.status does not say what the queues hold"


def decide(
    accountant: Accountant, old: Pod, new: Pod, now: float, *, reserve: bool = True
) -> tuple[ResizeAnswer, Unready | None, Ledger]:
    """Whether a pod may be resized, why that cannot be judged yet, and the ledger that must be on disk before the answer.

    With an Unready the answer is the best that can be said. reserve: False only asks. Changes nothing.
    """
    reserve = reserve and not _is_outrun(accountant, old, new)
    old = _as_reported(accountant, old)
    group = pod_group_of(old, accountant.directory)
    queue = "" if group is None else group.queue
    path = [each.name for each in accountant.accounting.totals.tree.path(queue)]
    charges, options = _charges(accountant, path, now, _given_up(accountant, old)), accountant.options
    directory = accountant.directory if group is None else _with_own_preemptibility(accountant, group, old)
    if options.ledger is None:
        answer, ledger = decide_resize(old, new, directory, options.resize, charges), accountant.ledger
    else:
        args = (directory, options.resize, options.ledger, charges, _seen(accountant, old), now)
        answer, ledger = admit(accountant.ledger, old, new, *args)
    unready = _unready(accountant, queue, now) if _depends_on_charges(accountant, answer) else None
    return answer, unready, ledger if reserve else accountant.ledger


def is_known(accountant: Accountant, pod: Pod) -> bool:
    """Return whether the API server has a pod with this UID, name and pod group."""

    def facts(each: Pod) -> tuple[str, str | None]:
        return each.namespaced_name, each.annotations.get(POD_GROUP_ANNOTATION)

    return (known := accountant.observed.pods.get(uid_of(pod))) is not None and facts(known) == facts(pod)


def _with_own_preemptibility(accountant: Accountant, group: PodGroup, pod: Pod) -> Directory:
    """The directory for a resize of this pod. In a semi-preemptible group pods differ."""
    key, directory = (group.namespace, group.name), accountant.directory
    if (core := accountant.cores.get(key)) is None:
        return directory
    own = Preemptibility.NON_PREEMPTIBLE if pod.namespaced_name in core else Preemptibility.PREEMPTIBLE
    return replace(directory, pod_groups={**directory.pod_groups, key: replace(group, preemptibility=own)})


def _as_reported(accountant: Accountant, old: Pod) -> Pod:
    """The pod without the sizes in its status where its node has reported less since: a shrink is done, and what it has freed may
    be given away already.
    """
    uid = uid_of(old)
    charge, reservation = accountant.accounting.charge_of(uid), accountant.ledger.reservations.get(uid)
    if charge is None or not accountant.accounting.is_reported(uid) or resize_infeasible(old):
        return old
    known = charge.allocated.cpu_memory()
    if reservation is not None:
        known = CPUMemory(*map(max, known, reservation.target))
    if all(amount <= found for amount, found in zip(occupies(old), known, strict=True)):
        return old
    status = replace(old.status, container_statuses=(), allocated_resources=None, resources=None)
    return replace(old, status=status)


def _is_outrun(accountant: Accountant, old: Pod, new: Pod) -> bool:
    """Whether another change of the pod was stored first. The API server then cannot store this one, and asks again."""
    stored = accountant.observed.pods.get(uid_of(old))
    return stored is not None and old.generation < new.generation <= stored.generation


def refuse_growth(accountant: Accountant, resizes: Iterable[tuple[Pod, Pod]], now: float) -> dict[str, str]:
    """Which pods of the agent's own manifests may not grow, and why, by "namespace/name". Each pair is a pod before and after.

    No API server has admitted these resizes. Their pods belong to the queue that their label names, whatever their scheduler.
    """
    refused, ledger, options = dict[str, str](), Ledger(), accountant.options
    for before, after in resizes:
        group = pod_group_of(before, accountant.directory)
        queue = queue_of(before, group, options.queue_label, before.scheduler_name)
        if queue not in accountant.directory.queues:
            continue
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
        charges, limits = _charges(accountant, path, now), LedgerOptions()
        answer, ledger = admit(ledger, old, new, directory, options.resize, limits, charges, occupies(old), now)
        if not answer.allowed:
            refused[before.namespaced_name] = answer.message
    return refused


def _given_up(accountant: Accountant, old: Pod) -> PodCharge | None:
    """What a pod is charged for and does not hold any more: a shrink that no report shows yet. Growth goes there first."""
    charge = accountant.accounting.charge_of(uid_of(old))
    if charge is None:
        return None
    held = amounts_held(old)
    less = QueueAmounts(max(0, charge.allocated.cpu - held.cpu), max(0, charge.allocated.memory - held.memory))
    return None if less == NO_AMOUNTS else charge._replace(allocated=less, requested=NO_AMOUNTS)


def _charges(
    accountant: Accountant, names: Iterable[str], now: float, without: PodCharge | None = None
) -> dict[str, QueueCharge]:
    """What the resize check counts for these queues, reservations apart. without: a charge that does not count."""
    complete, totals, watch = accountant.is_complete(now), accountant.accounting.totals, accountant.status_watch
    less = set() if without is None else {queue.name for queue in totals.tree.path(without.queue)}
    return {
        name: watch.charge(
            queue,
            totals.of(name) if without is None or name not in less else totals.of(name).without(without),
            complete=complete,
            now=now,
        )
        for name in names
        if (queue := accountant.directory.queues.get(name)) is not None
    }


def _unready(accountant: Accountant, queue: str, now: float) -> Unready | None:
    """Why growth in this queue cannot be judged yet; None where it can."""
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


def _depends_on_charges(accountant: Accountant, answer: ResizeAnswer) -> bool:
    """Whether the answer could be another one if more were known. A rejection stands: charges only grow with knowledge."""
    if not accountant.has_objects:
        return answer.reason is ResizeReason.POD_GROUP_NOT_FOUND and bool(answer.delta)
    return answer.reason is ResizeReason.FITS


def _seen(accountant: Accountant, old: Pod) -> CPUMemory:
    """What the pod is charged for; where only the queue's status counts it, what it occupies."""
    charge = accountant.accounting.charge_of(uid_of(old))
    return occupies(old) if charge is None else charge.allocated.cpu_memory()
