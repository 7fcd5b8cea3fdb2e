"""The cluster's unfinished work: jobs with pending pods, and pods that are being resized.

As in `pinfold.parts.queues.accounting.view`, the state is first copied under the accountant's lock and then evaluated without it.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import NamedTuple

from pinfold.model.eviction import Eviction
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.state import ResizeState
from pinfold.parts.queues.accounting.accountant import Accountant
from pinfold.parts.queues.accounting.node_report import ReportedPod
from pinfold.parts.queues.accounting.view import CapturedJobs, captured_jobs, jobs_of_capture
from pinfold.parts.queues.rules.charge import NO_AMOUNTS, PodCharge, QueueAmounts
from pinfold.parts.queues.rules.resize_admission import CPUMemory
from pinfold.parts.queues.simulator.jobs import Job
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.values import ResourceQuantities
from pinfold.policies.pods.requests import (
    SizingOptions,
    pod_requests,
    resize_deferred,
    resize_infeasible,
    subtract_overhead,
)


class ActiveResize(NamedTuple):
    """A pod whose resize has not completed."""

    pod: str  # "namespace/name"
    queue: str
    node: str
    state: ResizeState
    charged: ResourceQuantities  # what the pod counts against its queue in the meantime
    old: CPUMemory | None  # the pod's actual requests, if they are known
    new: CPUMemory


@dataclass(frozen=True, slots=True)
class Activity:
    """The pending jobs, oldest first, and the active resizes, by pod name."""

    pending_jobs: tuple[Job, ...] = ()
    resizes: tuple[ActiveResize, ...] = ()
    evictions: tuple[Eviction, ...] = ()  # those of the agent that hosts the accountant, oldest first


class CapturedActivity(NamedTuple):
    """A copy of the accountant's pods, as the API server and the nodes report them."""

    jobs: CapturedJobs
    reported: Mapping[str, Mapping[str, ReportedPod]]  # by node and pod UID


def capture_activity(accountant: Accountant) -> CapturedActivity:
    """Copy the accountant's pods. The accountant must not change during the call."""
    reports = (accountant.reports.get(node) for node in accountant.accounting.nodes())
    return CapturedActivity(captured_jobs(accountant), {each.node: dict(each.pods) for each in reports if each})


def find_activity(taken: CapturedActivity, part: Part | None = None) -> Activity:
    """Return the pending jobs and the active resizes.

    part: the shard whose jobs to return, or None for all jobs. Resizes are those of all shards.
    """
    counted, groups = taken.jobs.counted, taken.jobs.groups
    # building every job of a large cluster is slow, and few jobs wait
    waiting = {
        groups.get(uid, charge.pod) for uid, (node, charge) in counted.items() if not node or _is_waiting(charge)
    }
    members = {uid: each for uid, each in counted.items() if groups.get(uid, each[1].pod) in waiting}
    jobs = jobs_of_capture(replace(taken.jobs, counted=members), part)
    pending = sorted((job for job in jobs if job.queue), key=lambda job: (job.created, job.name))
    return Activity(tuple(pending), tuple(sorted(_find_resizes(taken), key=lambda each: each.pod)))


def _is_waiting(charge: PodCharge) -> bool:
    """Return whether a pod that a node reports has not been admitted there."""
    return charge.allocated == NO_AMOUNTS and charge.requested != NO_AMOUNTS


def _find_resizes(taken: CapturedActivity) -> Iterator[ActiveResize]:
    for uid, (node, charge) in taken.jobs.counted.items():
        reported, pod = taken.reported.get(node, {}).get(uid), taken.jobs.pods.get(uid)
        state = reported.resize if reported is not None else ResizeState.NONE
        if reported is not None and state is not ResizeState.NONE:
            old, new = reported.actual and reported.actual.cpu_memory(), reported.requested.cpu_memory()
        elif pod is not None and pod.status.conditions and (state := _get_resize_state(pod)) is not ResizeState.NONE:
            old, new = _find_actual_requests(pod), _sum_requests(pod)
        else:
            continue
        if charge.queue:
            yield ActiveResize(charge.pod, charge.queue, node, state, charge.allocated.quantities(), old, new)


def _sum_requests(pod: Pod) -> CPUMemory:
    return QueueAmounts.of(pod_requests(pod, SizingOptions())).cpu_memory()


def _find_actual_requests(pod: Pod) -> CPUMemory | None:
    """Return the total requests in a pod's status, or None if the status has none."""
    actual = {each.name: each.resources for each in pod.status.container_statuses if each.resources is not None}
    own = pod.resources
    if own is not None and pod.status.resources is not None:
        reported = pod.status.resources.requests
        requests = dict(subtract_overhead(pod, reported))
        is_copied_from_spec = MEMORY in reported and reported[MEMORY] == own.requests.get(MEMORY)
        if is_copied_from_spec:  # the kubelet has added no overhead
            requests[MEMORY] = reported[MEMORY]
        own = replace(own, requests=requests)
    elif not actual:
        return None
    containers = tuple(replace(each, resources=actual.get(each.name, each.resources)) for each in pod.containers)
    return _sum_requests(replace(pod, containers=containers, resources=own))


def _get_resize_state(pod: Pod) -> ResizeState:
    if resize_infeasible(pod):
        return ResizeState.INFEASIBLE
    if resize_deferred(pod):
        return ResizeState.DEFERRED
    for condition in pod.status.conditions:
        if condition.type == "PodResizeInProgress":
            return ResizeState.ERROR if condition.reason == "Error" else ResizeState.IN_PROGRESS
    return ResizeState.NONE
