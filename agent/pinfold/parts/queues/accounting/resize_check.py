"""The accountant's check of resizes and manifest pods. It uses queue usage and reservations, and detects incomplete data."""

from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, replace
from enum import StrEnum
from operator import sub

from pinfold.model.pod import CPU, MEMORY, Pod, PodStatus
from pinfold.model.quantity import Quantity
from pinfold.model.queue import POD_GROUP_ANNOTATION, Preemptibility
from pinfold.model.versions import ResizeRule
from pinfold.parts.queues.accounting.accountant import Accountant, AccountantOptions
from pinfold.parts.queues.accounting.ledger import SIZE_RULE, Ledger, admit
from pinfold.parts.queues.accounting.node_report import ReportedPod, charge_of_reported, to_claim
from pinfold.parts.queues.accounting.queue_status import StatusWatch, larger_charge
from pinfold.parts.queues.accounting.unchecked import UnknownInput
from pinfold.parts.queues.rules.capacity import job_over_capacity
from pinfold.parts.queues.rules.charge import (
    NO_AMOUNTS,
    PodCharge,
    QueueAmounts,
    Totals,
    amounts_held,
    occupies,
)
from pinfold.parts.queues.rules.resize_admission import (
    NOTHING,
    CPUMemory,
    QueueCharge,
    ResizeAnswer,
    ResizeReason,
    decide_resize,
    growth,
)
from pinfold.parts.queues.rules.workloads import Directory, is_preemptible, pod_group_of, uid_of
from pinfold.parts.queues.values import PodGroup, ResourceQuantities
from pinfold.policies.pods.priority_classes import with_class_priority
from pinfold.policies.pods.requests import resize_infeasible
from pinfold.reconcile.queue_gate import describe_claim


class Unready(StrEnum):
    """The reason why a resize cannot be checked yet."""

    NO_OBJECTS = "queues and pod groups have not been read yet"
    LEDGER_LOST = "reservations of admitted resizes may have been lost; waiting until those reservations expire"
    OUTDATED = "the accountant cannot reach the API server, so its queues and pods are out of date"
    POD_UNKNOWN = "the accountant has not seen this pod in its API server watch"
    NODES_MISSING = "not every node has reported yet, and Queue.status does not contain the queues' allocations"
    INVALID_INPUT = "an object that the check depends on is invalid or cannot be listed"


@dataclass(frozen=True, slots=True)
class CheckBasis:
    """What a check reads from the accountant: the queues' usage, and whether it can be relied on."""

    options: AccountantOptions
    directory: Directory
    totals: Totals
    ledger: Ledger
    unknown: UnknownInput
    status_watch: StatusWatch
    now: float
    has_objects: bool
    is_complete: bool  # every node is accounted for
    obstacle: Unready | None  # a reason that applies to all queues
    file_error: str = ""  # why the object files cannot be read at present

    @classmethod
    def of(cls, accountant: Accountant, now: float, *, is_local: bool = False) -> CheckBasis:
        """Read the accountant. The totals are not copied.

        is_local: whether the check is for the agent that hosts the accountant, whose own pods are known without a report.
        """
        obstacles = {
            Unready.NO_OBJECTS: not accountant.has_objects,
            Unready.LEDGER_LOST: accountant.ledger_watch.is_lost(now),
            Unready.OUTDATED: accountant.is_outdated(now),
        }
        return cls(
            accountant.options,
            accountant.directory,
            accountant.accounting.totals,
            accountant.ledger,
            accountant.unknown,
            copy(accountant.status_watch),
            now,
            accountant.has_objects,
            accountant.is_complete(now) or (is_local and accountant.has_other_nodes_reported()),
            next((reason for reason, applies in obstacles.items() if applies), None),
            str(accountant.file_error or ""),
        )

    def with_totals(self, totals: Totals) -> CheckBasis:
        """Return the basis with other totals."""
        return replace(self, totals=totals)

    def charges(self, queue_name: str, excluded: PodCharge | None = None) -> dict[str, QueueCharge]:
        """Return the usage of a queue and its ancestors, excluding reservations.

        excluded: a pod's resources to subtract from its queue and that queue's ancestors.
        """
        totals = self.totals
        less = set() if excluded is None else {queue.name for queue in totals.tree.path(excluded.queue)}
        return {
            name: self.status_watch.charge(
                queue,
                totals.of(name) if excluded is None or name not in less else totals.of(name).without(excluded),
                complete=self.is_complete,
                now=self.now,
            )
            for name in (each.name for each in totals.tree.path(queue_name))
            if (queue := self.directory.queues.get(name)) is not None
        }

    def find_unready(self, pod: Pod, answer: ResizeAnswer, queue_name: str) -> Unready | None:
        """Return why more complete data could change this answer; None if it stands. More data never reverses a rejection."""
        lacks_group = answer.reason is ResizeReason.POD_GROUP_NOT_FOUND and bool(answer.delta)
        if answer.reason is ResizeReason.FITS if self.has_objects else lacks_group:
            if self.obstacle is not None:
                return self.obstacle
            if not self.is_complete and not all(each.status.allocated for each in self.totals.tree.path(queue_name)):
                return Unready.NODES_MISSING
        return Unready.INVALID_INPUT if self.unknown.affecting(pod, answer) else None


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
    rule = accountant.find_resize_rule(old) if accountant.options.ledger is None else SIZE_RULE
    old = _without_outdated_status(accountant, old, rule)
    group = pod_group_of(old, accountant.directory)
    queue = "" if group is None else group.queue
    basis, options = CheckBasis.of(accountant, now), accountant.options
    resize = replace(options.resize, rule=rule)
    charges = basis.charges(queue, _resources_freed_by_downsize(accountant, old, rule))
    directory = accountant.directory if group is None else _with_pod_preemptibility(accountant, group, old)
    if group is not None and accountant.accounting.charge_of(uid_of(old)) is None:
        is_protected = not is_preemptible(directory.pod_groups[group.namespace, group.name], directory)
        size = occupies(old, resize.rule)
        own = QueueCharge(size, size if is_protected else NOTHING)
        charges = {name: larger_charge(each, own) for name, each in charges.items()}  # a queue holds at least this pod
    if options.ledger is None:
        answer, ledger = decide_resize(old, new, directory, resize, charges), accountant.ledger
    else:
        args = (directory, resize, options.ledger, charges, _get_charged_pod_size(accountant, old), now)
        answer, ledger = admit(accountant.ledger, old, new, *args)
    return answer, basis.find_unready(old, answer, queue), ledger if reserve else accountant.ledger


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


def _without_outdated_status(accountant: Accountant, pod: Pod, rule: ResizeRule) -> Pod:
    """Return the pod without the resource sizes in its status if its node has since reported a smaller size.

    In that case a downsize has completed, and the freed quota may already be in use.
    """
    uid = uid_of(pod)
    charge, reservation = accountant.accounting.charge_of(uid), accountant.ledger.reservations.get(uid)
    if charge is None or not accountant.accounting.is_reported(uid) or resize_infeasible(pod):
        return pod
    known = charge.allocated.cpu_memory()
    if reservation is not None:
        known = CPUMemory(*map(max, known, reservation.target, strict=True))
    size = occupies(pod, rule)
    if all(amount <= found for amount, found in zip(size, known, strict=True)):
        return pod
    status = replace(pod.status, container_statuses=(), allocated_resources=None, resources=None)
    return replace(pod, status=status)


def _is_resize_superseded(accountant: Accountant, old_pod: Pod, new_pod: Pod) -> bool:
    """Return whether the resize lost a race with another pod update. The API server retries such a resize."""
    stored = accountant.observed.pods.get(uid_of(old_pod))
    return stored is not None and old_pod.generation < new_pod.generation <= stored.generation


def check_claim(
    basis: CheckBasis, claim: ReportedPod, delta: Mapping[str, Quantity] | None = None, *, is_new: bool
) -> tuple[ResizeAnswer, str]:
    """Decide whether a manifest pod may grow from `claim.allocated` to `claim.requested`, by the rules of `decide`.

    No API server has admitted such a pod. It belongs to the queue of its pod group or its label, regardless of its scheduler.

    basis: its totals must not include the pod.
    delta: the growth, if it is not the difference of the two sizes.
    is_new: whether the pod asks to be admitted. Strict mode and `validateQuota` do not apply then, and GPUs are checked too.

    Returns the decision, and why the pod cannot be checked or "".
    """
    charge, options = charge_of_reported(claim, basis.directory), basis.options.resize
    kind = Preemptibility.PREEMPTIBLE if charge.preemptible else Preemptibility.NON_PREEMPTIBLE
    group = PodGroup(claim.namespace, claim.pod_group or claim.name, charge.queue, preemptibility=kind)
    pod = Pod("", claim.name, claim.namespace, annotations={POD_GROUP_ANNOTATION: group.name})
    pod = replace(pod, scheduler_name=options.scheduler_name, status=PodStatus("Running"))
    if delta is None:
        millis, size = map(sub, claim.requested.cpu_memory(), claim.allocated.cpu_memory(), strict=True)
        amounts = {CPU: Quantity.parse(f"{millis}m"), MEMORY: Quantity.of(size)}
        delta = {name: amount for name, amount in amounts.items() if amount.number > 0}
    totals = basis.totals.copy()
    totals.add(charge)
    basis = basis.with_totals(totals)
    charges = basis.ledger.reserved(basis.directory).added_to(basis.charges(charge.queue))
    directory = replace(basis.directory, pod_groups={(group.namespace, group.name): group})
    if is_new:
        options = replace(options, block_upsize_on_bounded_queues=False, validate_quota=True)
    answer = decide_resize(pod, pod, directory, options, charges, delta, subject="admission" if is_new else "resize")
    if is_new and answer.allowed and (why := _describe_gpu_excess(basis, charge)):
        return replace(
            answer, allowed=False, reason=ResizeReason.REJECTED, message=f"admission rejected: pod {charge.pod}, {why}"
        ), ""
    if charge.queue not in directory.queues and answer.reason is ResizeReason.FITS:
        missing = f"the pod's queue {charge.queue} does not exist" if charge.queue else "the pod is not in a queue"
        why = basis.unknown.affecting(pod, answer) if basis.has_objects else basis.file_error or Unready.NO_OBJECTS
        why = why or (missing if charge.queue else "")
        return replace(answer, reason=ResizeReason.NO_POD_GROUP, message=missing), why
    unready = basis.find_unready(pod, answer, charge.queue)
    return answer, basis.unknown.affecting(pod, answer) if unready is Unready.INVALID_INPUT else unready or ""


def _describe_gpu_excess(basis: CheckBasis, charge: PodCharge) -> str:
    """Return why a new pod's GPUs exceed a limit or quota; "" if they do not. No resize can change them."""
    gpus = ResourceQuantities(gpu=charge.requested.quantities().gpu)
    shares = basis.totals.bounding_shares(charge.queue)
    options = basis.options.queues
    return job_over_capacity(shares, charge.queue, gpus, preemptible=charge.preemptible, options=options).message


def manifest_growth(basis: CheckBasis, held: Pod, pod: Pod) -> Mapping[str, Quantity]:
    """Return how much a manifest pod grows beyond the size that its queue has allowed."""
    old, new = (replace(each, status=PodStatus("Running")) for each in (held, pod))
    return growth(old, new, pod_level=basis.options.resize.pod_level)


def review_manifest_resizes(
    accountant: Accountant, resizes: Iterable[tuple[Pod, Pod]], now: float
) -> Iterator[tuple[ResizeAnswer, str]]:
    """Yield the result of `check_claim` for each (old pod, new pod) pair. An admitted resize counts for the next."""
    totals = accountant.accounting.totals.copy()
    basis = CheckBasis.of(accountant, now, is_local=True).with_totals(totals)
    for old, new in resizes:
        if (before := accountant.accounting.charge_of(uid_of(old))) is not None:
            totals.remove(before)
        new = with_class_priority(new, basis.directory.priority_classes)
        claim = to_claim(describe_claim(new, old, basis.options.queue_label, needs_mark=basis.options.reclaim))
        answer, why = check_claim(basis, claim, manifest_growth(basis, old, new), is_new=False)
        if why and not basis.options.fail_open:
            message = f"resize rejected: pod {old.namespaced_name}: cannot be checked: {why}"
            answer = replace(answer, allowed=False, reason=ResizeReason.REJECTED, message=message)
        held = (
            QueueAmounts(*map(max, claim.allocated, claim.requested, strict=True))
            if answer.allowed
            else claim.allocated
        )
        totals.add(charge_of_reported(claim._replace(allocated=held), basis.directory))
        yield answer, why


def _resources_freed_by_downsize(accountant: Accountant, pod: Pod, rule: ResizeRule) -> PodCharge | None:
    """Return the resources freed by a downsize that the pod's node has not reported yet.

    This is the size that the queue counts for the pod, minus the pod's current size by `rule`. If the pod is upsized
    again, this amount is reused before any additional quota.
    """
    charge = accountant.accounting.charge_of(uid_of(pod))
    if charge is None:
        return None
    held = amounts_held(pod, rule)
    less = QueueAmounts(max(0, charge.allocated.cpu - held.cpu), max(0, charge.allocated.memory - held.memory))
    return None if less == NO_AMOUNTS else charge._replace(allocated=less, requested=NO_AMOUNTS)


def _get_charged_pod_size(accountant: Accountant, pod: Pod) -> CPUMemory:
    """Return the size that a pod counts against its queue, falling back to the size in the Pod object."""
    charge = accountant.accounting.charge_of(uid_of(pod))
    return occupies(pod, accountant.find_resize_rule(pod)) if charge is None else charge.allocated.cpu_memory()
