"""Jobs as the scheduler sees them: their pods in start order, and the units in which they are evicted.

A job starts with all the pods needed to reach its minimum size, or does not start. Further pods start one at a time,
and are evicted in the reverse order.
Source: KAI-Scheduler pkg/scheduler/api/podgroup_info.
"""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from pinfold.model.pod import Pod
from pinfold.model.queue import Preemptibility
from pinfold.model.text.plurals import format_count
from pinfold.parts.queues.formats.workload_manifests import SKIP_GROUPER_ANNOTATION
from pinfold.parts.queues.rules.charge import NO_AMOUNTS, ChargeOptions, PodCharge, PodCharges, waiting_amounts
from pinfold.parts.queues.rules.options import Profile
from pinfold.parts.queues.rules.quantities import summed
from pinfold.parts.queues.rules.workloads import DEFAULT_PRIORITY, Directory, pod_group_of, priority_of
from pinfold.parts.queues.simulator.gang import Gang, core_of, gang_of, is_met
from pinfold.parts.queues.simulator.node_fit import needs_of
from pinfold.parts.queues.simulator.room import WHOLE, JobPod
from pinfold.parts.queues.values import ZERO, PodGroup, ResourceQuantities, UncheckedConstraint
from pinfold.policies.pods.kai import PRIORITY_CLASS_LABEL, shared_gpu_request
from pinfold.policies.pods.requests import resize_deferred

NO_GANG = Gang("", -1)  # the placeholder for a job that is created without a gang
_SINGLE = Gang("", 1, core=1)
_IDLE = "the job has no pending pods"
_SUBGROUP = "kai.scheduler/subgroup-name"  # pod label
_TASK_PRIORITY = "kai.scheduler/task-priority"  # pod label; the highest priority starts first
_GPU_GROUP = "runai-gpu-group"  # pod label that names its shared GPU; `runai-gpu-group/ID` if there are several
_LEADERS = frozendict(
    {  # labels of the pods that start first
        "training.kubeflow.org/job-role": ("master", "launcher"),
        "ray.io/node-type": ("head",),
    }
)


@dataclass(frozen=True, slots=True)
class Job:
    """A job to schedule: a pod group, or a single pod that has no group.

    If `pods` is omitted, it is derived from `pending` and `running`.
    """

    name: str  # "namespace/name"
    queue: str
    preemptible: bool
    pending: ResourceQuantities = ZERO  # the total request of its pending pods
    # The units of eviction, in eviction order: each pod above the minimum alone, then the remaining pods together.
    running: tuple[ResourceQuantities, ...] = ()
    pods: tuple[JobPod, ...] = ()  # the running and pending pods, in start order
    min_member: int = 1
    priority: int = DEFAULT_PRIORITY
    created: int = 0  # seconds since the epoch
    hindrance: str = ""  # why the scheduler ignores the job, regardless of its queue
    idle: str = _IDLE  # the reason to report if it has no pods to start
    delayed_until: float = 0.0  # the Unix time before which it may not evict other jobs
    started: float | None = None  # Unix time of its last start
    gang: Gang = NO_GANG  # its minimums; defaults to `min_member` pods
    # the pods within its minimums are non-preemptible, and its other pods are preemptible
    semi_preemptible: bool = False
    stale_since: float | None = None  # the Unix time since which it has run below its minimum
    # the grace period before a gang below its minimum is evicted; negative is unlimited, None uses the default
    stale_seconds: float | None = None

    def __post_init__(self) -> None:
        if self.gang is NO_GANG:
            object.__setattr__(self, "gang", Gang("", self.min_member, core=self.min_member))
        if not self.pods and (any(self.pending) or self.running):
            held = [JobPod(f"{self.name}-{n}", each, WHOLE) for n, each in enumerate(reversed(self.running))]
            waits = [JobPod(f"{self.name}-{len(held)}", self.pending)] if any(self.pending) else []
            object.__setattr__(self, "pods", (*held, *waits))

    def with_pods(self, pods: Iterable[JobPod]) -> Job:
        """Return a copy of the job with these pods, and with `pending` and `running` recomputed."""
        every = tuple(pods)
        return replace(
            self, pods=every, pending=_sum_pending_requests(every), running=_eviction_unit_sizes(every, self.min_member)
        )

    @property
    def held(self) -> tuple[JobPod, ...]:
        """The running pods."""
        return tuple(pod for pod in self.pods if pod.node is not None)

    def core(self, held: Sequence[JobPod]) -> Sequence[JobPod]:
        """Return the non-preemptible pods among these running pods."""
        if self.semi_preemptible:
            return core_of(self.gang, held)
        return () if self.preemptible else held

    @property
    def fixed(self) -> ResourceQuantities:
        """The resources allocated to the job's non-preemptible pods."""
        return (
            ZERO
            if self.preemptible and not self.semi_preemptible
            else summed(each.amounts for each in self.core(self.held))
        )

    @property
    def waiting(self) -> tuple[JobPod, ...]:
        """The pending pods."""
        return tuple(pod for pod in self.pods if pod.node is None)


def _sum_pending_requests(pods: Sequence[JobPod]) -> ResourceQuantities:
    return summed(pod.amounts for pod in pods if pod.node is None)


def _eviction_unit_sizes(pods: Sequence[JobPod], min_gang_size: int) -> tuple[ResourceQuantities, ...]:
    held = [pod for pod in pods if pod.node is not None]
    return tuple(summed(pod.amounts for pod in piece) for piece in pieces_of(held, min_gang_size))


def pieces_of(pods: Sequence[JobPod], core: int) -> list[tuple[JobPod, ...]]:
    """Split a job's running pods into groups that are evicted together, in eviction order.

    core: the gang's minimum size. The first `core` pods form the last group, and every other pod is evicted alone.
    """
    return [*((pod,) for pod in reversed(pods[core:])), *([tuple(pods[:core])] if pods[:core] else [])]


class Member(NamedTuple):
    """A pod of a job, with its node and the resources that it counts against its queue."""

    charge: PodCharge
    node: str  # "" if the pod is not scheduled
    pod: Pod | None = None  # None if the pod is known only from a node report


def members_of(pods: Iterable[Pod], directory: Directory, options: ChargeOptions) -> dict[str, list[Member]]:
    """Group the pending and running pods by job name."""
    members: dict[str, list[Member]] = {}
    charges = PodCharges(directory, options)
    for pod in pods:
        if (charge := charges.of(pod)) is not None:
            group = pod_group_of(pod, directory)
            name = charge.pod if group is None else f"{group.namespace}/{group.name}"
            members.setdefault(name, []).append(Member(charge, pod.node_name, pod))
    return members


def jobs_of_members(
    members: Mapping[str, list[Member]],
    directory: Directory,
    options: ChargeOptions,
    profile: Profile,
    succeeded: Collection[str] = (),
) -> list[Job]:
    """Build jobs from their pods.

    members: the pods by job name.
    succeeded: the names of the jobs that have a succeeded pod.
    """
    groups = {f"{group.namespace}/{group.name}": group for group in directory.pod_groups.values()}
    return [
        _build_job(name, found, groups.get(name), directory, options, profile, has_succeeded_pod=name in succeeded)
        for name, found in sorted(members.items())
    ]


def core_names(group: PodGroup, members: list[Member], directory: Directory, options: ChargeOptions) -> frozenset[str]:
    """Return the non-preemptible running pods of a semi-preemptible group, as "namespace/name"."""
    if not members:
        return frozenset()
    job = _build_job(f"{group.namespace}/{group.name}", members, group, directory, options, Profile.MAIN)
    return frozenset(pod.name for pod in job.core(job.held))


def _build_job(
    name: str,
    members: list[Member],
    group: PodGroup | None,
    directory: Directory,
    options: ChargeOptions,
    profile: Profile,
    *,
    has_succeeded_pod: bool = False,
) -> Job:
    if len(members) > 1:
        members.sort(key=_pod_start_sort_key)
    first = members[0].charge
    gated = [each.pod for each in members if each.pod is not None and _has_scheduling_gate(each)]
    largest = options.largest_device_mib if any(_requests_gpu_memory(each) for each in members) else None
    pods = tuple(_build_job_pod(each, largest) for each in members if not _has_scheduling_gate(each))
    gates = ", ".join(dict.fromkeys(*pod.scheduling_gates for pod in gated))
    idle = f"the job's pending pods have the scheduling gate {gates}, which must be removed first" if gated else _IDLE
    gang = _SINGLE if group is None else gang_of(group, directory.levels)
    least = gang.least if not gang.parts else sum(leaf.least for leaf in gang.leaves())
    why = _find_unschedulable_reason(pods, gang, members, len(gated), gates, group, directory, options)
    pending, running, priority = (
        _sum_pending_requests(pods),
        _eviction_unit_sizes(pods, least),
        _resolve_job_priority(members, group, directory),
    )
    if group is None:
        return Job(name, first.queue, first.preemptible, pending, running, pods, 1, priority, 0, why, idle, gang=gang)
    semi = group.preemptibility is Preemptibility.SEMI_PREEMPTIBLE and profile is Profile.MAIN
    return Job(
        name,
        first.queue,
        first.preemptible or semi,
        pending,
        running,
        pods,
        least,
        priority,
        group.created,
        why,
        idle,
        group.delayed_until,
        group.started,
        gang,
        semi,
        group.stale_since,
        group.stale_seconds if not has_succeeded_pod else -1.0,
    )


def _requests_gpu_memory(member: Member) -> bool:
    """Return whether a pod requests GPUs by memory size."""
    return member.pod is not None and shared_gpu_request(member.pod).memory is not None


def _has_scheduling_gate(member: Member) -> bool:
    return member.pod is not None and bool(member.pod.scheduling_gates) and member.charge.allocated == NO_AMOUNTS


def _find_unschedulable_reason(
    pods: Sequence[JobPod],
    gang: Gang,
    members: Sequence[Member],
    gated_pod_count: int,
    gate_names: str,
    group: PodGroup | None,
    directory: Directory,
    options: ChargeOptions,
) -> str:
    """Return why the scheduler ignores the job, or "" if it does not."""
    ours = "", options.scheduler_name
    for each in members:
        pod = each.pod
        if pod is not None and pod.scheduler_name not in ours and each.charge.allocated == NO_AMOUNTS:
            named = f"pod {each.charge.pod} uses the scheduler {pod.scheduler_name}, not {options.scheduler_name}"
            return f"{named}: set spec.schedulerName"
        if (
            pod is not None
            and group is None
            and not each.node
            and pod.annotations.get(SKIP_GROUPER_ANNOTATION) == "true"
        ):
            return f"pod {each.charge.pod} has no PodGroup, and {SKIP_GROUPER_ANNOTATION} stops KAI from creating one"
    living = [pod for pod in pods if not pod.leaving]
    if not is_met(gang, living):
        if gated_pod_count and not living:
            return f"the job's pending pods have the scheduling gate {gate_names}, which must be removed first"
        if gang.parts:
            found = (leaf for leaf in gang.leaves() if sum(leaf.name == pod.part for pod in living) < leaf.least)
            names = ", ".join(f"{leaf.name} (minimum {leaf.least})" for leaf in found)
            return f"these subgroups have too few pods: {names}"
        more = f" and {gated_pod_count} with the scheduling gate {gate_names}" if gated_pod_count else ""
        found_pods = format_count(len(living), "pod is", "pods are")
        return (
            f"{found_pods} running or pending{more}, but minMember is {gang.least}: create {gang.least - len(living)} more "
            "or lower minMember; terminated pods do not count"
        )
    if group is not None and (lost := directory.lost_topologies(group)):
        return f"the job's pod group uses topology {lost[0]}, which does not exist"
    if group is not None and group.backed_off:
        return f"scheduling failed in node pool {group.backed_off}, and is not retried there because schedulingBackoff is 1"
    return ""


def _build_job_pod(member: Member, largest_device_mib: int | None) -> JobPod:
    charge, pod = member.charge, member.pod
    runs = charge.allocated != NO_AMOUNTS
    if pod is None:
        return JobPod(charge.pod, charge.requested.quantities(), member.node if runs else None)
    bounded = None
    if not runs and _requests_gpu_memory(member):
        bounded = waiting_amounts(pod, largest_device_mib).quantities()
    unchecked = pod.unchecked_constraints
    # Without a template, a pending pod may share its claim, which then decides on its node.
    if pod.claims and all(claim.is_plain and (runs or claim.template) for claim in pod.claims):
        unchecked = tuple(name for name in unchecked if name != UncheckedConstraint.RESOURCE_CLAIMS)
    return JobPod(
        charge.pod,
        charge.requested.quantities(),
        member.node if runs else None,
        tuple(sorted(pod.node_selector.items())) if pod.node_selector else (),
        pod.terminating,
        bounded,
        pod.labels.get(_SUBGROUP, ""),
        runs and resize_deferred(pod),
        *_get_fractional_gpus(pod),
        needs_of(pod),
        unchecked,
    )


def _get_fractional_gpus(pod: Pod) -> tuple[int, tuple[str, ...]]:
    """Return how many GPUs the pod requests a fraction of (0 if it requests whole GPUs), and the GPUs assigned to it."""
    asked = shared_gpu_request(pod)
    if not asked.devices:
        return 0, ()
    return asked.devices, tuple(text for key, text in sorted(pod.labels.items()) if key.startswith(_GPU_GROUP))


def _pod_start_sort_key(member: Member) -> tuple[object, ...]:
    """Return the key that sorts a job's pods into the order in which they start.

    Running pods come first, then leader pods. The remaining criteria are task priority, age and name.
    """
    pod, waits = member.pod, member.charge.allocated == NO_AMOUNTS
    if pod is None:
        return waits, True, 2, 0, "", member.charge.pod
    leads = any(pod.labels.get(label) in roles for label, roles in _LEADERS.items())
    text = pod.labels.get(_TASK_PRIORITY)
    number = text is not None and text.lstrip("+-").isdecimal() and len(text) < 12
    labelled = 2 if text is None else 0 if number else 1
    return waits, not leads, labelled, -int(text or 0) if number else 0, pod.creation_timestamp, member.charge.pod


def _resolve_job_priority(members: Sequence[Member], group: PodGroup | None, directory: Directory) -> int:
    if group is not None:
        return priority_of(group.priority_class, directory)
    pod = members[0].pod
    if pod is None:
        return DEFAULT_PRIORITY
    named = pod.labels.get(PRIORITY_CLASS_LABEL) or pod.priority_class_name
    return (
        pod.priority if named == pod.priority_class_name and pod.priority is not None else priority_of(named, directory)
    )


_GENERATED_NAME = re.compile(r"pg-(.+)-[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def workload_of(group: str) -> str:
    """Shorten a KAI-generated pod group name from pg-NAME-UID to NAME. Other names are returned unchanged."""
    made = _GENERATED_NAME.fullmatch(group)
    return group if made is None else made[1]


def first_pod_name(workload_name: str) -> str:
    """Return the name of the first pod that is generated from a workload manifest. The name identifies the pod's job."""
    return f"{workload_name}-0"


def job_named(jobs: Iterable[Job], name: str) -> Job | None:
    """Find a job by "namespace/name", where the name is that of its pod group, its workload or one of its pods.

    Returns None if there is no match or the name is ambiguous.
    """
    of_workload: list[Job] = []
    of_pod: list[Job] = []
    of_manifest: list[Job] = []
    first_pod = first_pod_name(name)
    for job in jobs:
        if job.name == name:
            return job
        namespace, _, group = job.name.partition("/")
        if f"{namespace}/{workload_of(group)}" == name:
            of_workload.append(job)
        elif any(pod.name == name for pod in job.pods):
            of_pod.append(job)
        elif any(pod.name == first_pod for pod in job.pods):
            of_manifest.append(job)
    found = of_workload or of_pod or of_manifest
    return found[0] if len(found) == 1 else None
