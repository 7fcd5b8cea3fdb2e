"""Infers the PodGroups and PriorityClasses that are missing from the input, and reports each assumption that it makes.

The inferred PodGroups are built by `pinfold.parts.queues.simulator.pod_grouper`.

KAI's classes `train` (50), `build-preemptible` (75), `build` (100) and `inference` (125) are assumed to exist, unless the input
has all classes of a cluster, which `system-cluster-critical` indicates.

Source: KAI-Scheduler pkg/podgrouper/pod_controller.go, deployments/kai-scheduler/templates/priorityclasses.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import count

from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION, PriorityClass
from pinfold.model.text.plurals import join_names
from pinfold.model.text.safe_text import visible
from pinfold.parts.queues.formats.kai_settings import (
    DEFAULTS_CONFIG_MAP,
    WorkloadKindDefaults,
    decode_workload_defaults,
)
from pinfold.parts.queues.formats.queue_objects import QueueObjects, may_have_rejected, parse_rfc3339_time
from pinfold.parts.queues.formats.workload_manifests import (
    MIN_MEMBER_ANNOTATION,
    SKIP_GROUPER_ANNOTATION,
    Workload,
    parse_min_member,
)
from pinfold.parts.queues.rules.options import Profile
from pinfold.parts.queues.rules.workloads import GroupKey
from pinfold.parts.queues.simulator.jobs import Job, workload_of
from pinfold.parts.queues.simulator.pod_grouper import (
    DEFAULT_CLASS,
    DEFAULT_QUEUE,
    PodGrouper,
    pod_as_workload,
    spark_group_name,
)
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.values import PodGroup
from pinfold.policies.pods.priority_classes import BUILT_IN_CLASS, KAI_CLASSES
from pinfold.support.parsing.fields import FieldError

__all__ = ["DEFAULT_QUEUE", "completed", "find_job_without_pods"]

_OTHER_SCHEDULER = "default-scheduler"  # the API server's default for a pod without schedulerName


def completed(objects: QueueObjects, part: Part, profile: Profile = Profile.V0_18, now: float = 0.0) -> QueueObjects:
    """Return the input objects plus the PodGroups that KAI would create and the PriorityClasses that KAI installs.

    In the result, `others` lists the assumptions that were made, and `gaps` lists the missing input.

    now: the Unix time at which the manifests are applied.
    """
    given = {each.name for each in objects.priority_classes}
    carried = {
        pod.priority_class_name: pod.priority
        for pod in objects.pods
        if pod.priority_class_name and pod.priority is not None and pod.priority_class_name not in given
    }
    exported = BUILT_IN_CLASS in given
    assumed = {name: value for name, value in KAI_CLASSES.items() if not (exported or name in given or name in carried)}
    existing = {*given, *carried, *assumed}
    global_default = next((each.name for each in objects.priority_classes if each.global_default), "")
    defaults, no_defaults = _defaults_by_workload_kind(objects, part)
    queues = {queue.name for queue in objects.queues}
    grouping = _PodGroupAssignment(objects, PodGrouper(part, queues, existing, global_default, defaults, profile), now)
    pods = tuple(grouping.assign_pods())
    groups = (*objects.pod_groups, *grouping.groups)
    used = {group.priority_class for group in groups}

    notes = []
    if not queues and not may_have_rejected(objects, "Queue"):
        notes.append("the input has no Queue: add `queues.scheduling.run.ai` to the kubectl get command")
    notes += grouping.describe_assumptions()
    gaps = list(grouping.describe_missing_input())
    if no_defaults and grouping.groups:
        gaps.append(no_defaults)
    if own := (used & assumed.keys()) - {DEFAULT_CLASS}:
        notes.append(
            f"PriorityClass {_format_names(own)} is not in the input: assuming the value that KAI-Scheduler installs"
        )
    has_classes = exported or may_have_rejected(objects, "PriorityClass")
    advice = "" if has_classes else "; add `priorityclasses` to the kubectl get command"
    if unknown := used - existing - {"", DEFAULT_CLASS}:
        gaps.append(
            f"PriorityClass {_format_names(unknown)} is not in the input: its pod groups are treated as preemptible{advice}"
        )
    if unknown := grouping.requested_classes - existing - used - {""}:
        text = (
            f"PriorityClass {_format_names(unknown)} is not in the input: "
            f"workloads that name it get the default class for their kind{advice}"
        )
        (notes if exported else gaps).append(text)
    added = {**{name: value for name, value in assumed.items() if name in used}, **carried}
    return replace(
        objects,
        pod_groups=groups,
        pods=pods,
        priority_classes=(*objects.priority_classes, *(PriorityClass(*each) for each in added.items())),
        others=(*objects.others, *notes),
        gaps=(*objects.gaps, *gaps),
        workloads=tuple(each for each in objects.workloads if each.idle),
    )


def find_job_without_pods(objects: QueueObjects, name: str) -> Job | None:
    """Return an empty job if the workload "namespace/name" creates no pods (for example, a suspended Job), or else None."""
    found = next((each for each in objects.workloads if each.idle and f"{each.namespace}/{each.name}" == name), None)
    return None if found is None else Job(name, "", True, hindrance=f"the {found.kind} creates no pods: {found.idle}")


class _PodGroupAssignment:
    """The assignment of input pods to pod groups.

    The attributes are complete only after `assign_pods` has been fully iterated.
    """

    def __init__(self, objects: QueueObjects, grouper: PodGrouper, now: float) -> None:
        self.groups: list[PodGroup] = []
        self.requested_classes: set[str] = set()
        self._objects, self._grouper, self._now = objects, grouper, now
        self._ours = ("", grouper.part.scheduler_name)
        planned = {id(pod) for workload in objects.workloads for pod in workload.pods}
        self._listed = [pod for pod in objects.pods if id(pod) not in planned]
        self._known: set[GroupKey] = {(group.namespace, group.name) for group in objects.pod_groups}
        self._taken = self._known | {
            (pod.namespace, _pod_group_name(pod)) for pod in objects.pods if _skips_pod_grouper(pod)
        }
        self._taken |= {(pod.namespace, _pod_group_name(pod)) for pod in self._listed}
        self._pod_names = {pod.namespaced_name for pod in self._listed}
        self._serial = count(1)
        times = (*(group.created for group in objects.pod_groups), *map(_parse_creation_time, self._listed))
        latest = max(times, default=0) if planned or not all(map(_pod_group_name, self._listed)) else 0
        self._newest = latest + 1 if latest else 0  # manifests count as newer than every object in the cluster
        self._remarks: list[str] = []
        self._reported: list[PodGroup] = []  # excludes groups of bare pods; an export can have thousands
        self._external: set[str] = set()  # missing groups that users create themselves

    def assign_pods(self) -> Iterator[Pod]:
        """Yield every pod, annotated with its group."""
        # A later manifest of the same object replaces an earlier one, as with kubectl apply.
        workloads = {
            number if each.generated else (each.kind, each.namespace, each.name): each
            for number, each in enumerate(self._objects.workloads)
        }
        planned = [*self._group_workload_pods(workload) for workload in workloads.values()]
        for pod in self._listed:
            yield self._group_ownerless_pod(_with_default_scheduler(pod))
        yield from planned

    def describe_assumptions(self) -> Iterator[str]:
        """Yield notes about the assumptions that were made while assigning pods to pod groups."""
        if made := [f"{each.namespace}/{each.name}" for each in self._reported if each.queue]:
            yield f"PodGroup {_format_names(made)} is not in the input: deriving it from its pods, as KAI-Scheduler does"
        yield from dict.fromkeys(self._remarks)

    def describe_missing_input(self) -> Iterator[str]:
        """Yield messages about PodGroups that are missing from the input and cannot be fully inferred."""
        if lost := [f"{each.namespace}/{each.name}" for each in self._reported if not each.queue]:
            yield f"PodGroup {_format_names(lost)} is not in the input, and its pods name no queue: they count against no queue"
        if missing := self._external - {f"{namespace}/{name}" for namespace, name in self._known}:
            yield (
                f"PodGroup {_format_names(missing)} is not in the input, and its pods have {SKIP_GROUPER_ANNOTATION}: "
                "add the PodGroup to the input"
            )

    def _group_workload_pods(self, workload: Workload) -> Iterator[Pod]:
        subject, name = f"{workload.kind} {visible(workload.namespace)}/{visible(workload.name)}", ""
        if workload.idle:
            self._remarks.append(f"{subject} creates no pods: {workload.idle}")
        for pod in (self._with_unique_name(_with_default_scheduler(each)) for each in workload.pods):
            if workload.kind == "Pod" or _skips_pod_grouper(pod):
                yield self._group_ownerless_pod(pod)
            elif pod.scheduler_name not in self._ours:
                yield _with_group_annotation(pod, "")
            else:
                if (separate := self._grouper.uses_one_group_per_pod(workload)) or not name:
                    name = self._unique_group_name(pod.namespace, pod.name if separate else workload.name)
                    self._reported.append(self._add_group(name, workload, pod))
                    self._remarks += (
                        f"{subject}: {each}" for each in self._grouper.describe_ignored_annotations(workload, pod)
                    )
                yield _with_group_annotation(pod, name)

    def _group_ownerless_pod(self, pod: Pod) -> Pod:
        """Assign a pod group based on the pod itself rather than its owner, creating the group if needed."""
        name = _pod_group_name(pod)
        if _skips_pod_grouper(pod) and not pod.node_name:
            if name:
                self._external.add(f"{pod.namespace}/{name}")
            return pod
        if name:
            if pod.scheduler_name in (*self._ours, _OTHER_SCHEDULER) and (pod.namespace, name) not in self._known:
                self._add_missing_group(name, pod)
            return pod
        owner = pod_as_workload(pod)
        if pod.scheduler_name not in self._ours or not self._grouper.resolve_queue_name(owner, pod):
            return pod
        name = spark_group_name(pod) or self._unique_group_name(pod.namespace, pod.name)
        if (pod.namespace, name) not in self._known:
            self._add_group(name, owner, pod)
        return _with_group_annotation(pod, name)

    def _add_missing_group(self, group_name: str, pod: Pod) -> None:
        """Create the missing pod group that a pod refers to. The pod's owner is unknown, so the pod's metadata is used."""
        owner = pod_as_workload(pod)
        if workload_of(group_name) != pod.name:  # KAI reads topology annotations from the owner only
            owner = replace(owner, annotations={})
        group = self._add_group(group_name, owner, pod)
        if (least := parse_min_member(pod.annotations.get(MIN_MEMBER_ANNOTATION, ""))) is not None:
            group = self.groups[-1] = replace(group, min_member=least)
        self._reported.append(group)

    def _add_group(self, group_name: str, owner: Workload, pod: Pod) -> PodGroup:
        created = _parse_creation_time(pod)
        unknown = 0 if pod.node_name or pod.uid else self._newest
        group = self._grouper.build_pod_group(group_name, owner, pod, created or unknown, created or self._now)
        self.groups.append(group)
        self.requested_classes.add(self._grouper.requested_priority_class(owner, pod))
        self._known.add((pod.namespace, group_name))
        self._taken.add((pod.namespace, group_name))
        return group

    def _unique_group_name(self, namespace: str, owner_name: str) -> str:
        """Return an unused pod group name: the owner's name if possible, and otherwise pg-NAME-UID, as in KAI."""
        if (namespace, owner_name) not in self._taken:
            return owner_name
        return f"pg-{owner_name}-00000000-0000-0000-0000-{next(self._serial):012x}"

    def _with_unique_name(self, pod: Pod) -> Pod:
        """Return the pod, with a number appended to its name if another pod already has that name."""
        while pod.namespaced_name in self._pod_names:
            pod = replace(pod, name=f"{pod.name}-{next(self._serial)}")
        self._pod_names.add(pod.namespaced_name)
        return pod


def _pod_group_name(pod: Pod) -> str:
    return pod.annotations.get(POD_GROUP_ANNOTATION, "")


def _skips_pod_grouper(pod: Pod) -> bool:
    return pod.annotations.get(SKIP_GROUPER_ANNOTATION) == "true"


def _parse_creation_time(pod: Pod) -> int:
    return int(parse_rfc3339_time(pod.creation_timestamp) or 0)


def _with_default_scheduler(pod: Pod) -> Pod:
    return pod if pod.scheduler_name or pod.node_name else replace(pod, scheduler_name=_OTHER_SCHEDULER)


def _with_group_annotation(pod: Pod, group_name: str) -> Pod:
    if _pod_group_name(pod) == group_name:
        return pod
    return replace(pod, annotations={**pod.annotations, POD_GROUP_ANNOTATION: group_name})


def _defaults_by_workload_kind(objects: QueueObjects, shard: Part) -> tuple[Mapping[str, WorkloadKindDefaults], str]:
    """Return the per-workload-kind defaults from KAI's ConfigMap, and an error message if they cannot be read."""
    if not (name := str(shard.settings.get(DEFAULTS_CONFIG_MAP, ""))):
        return {}, ""
    subject = f"ConfigMap {visible(name)} (KAI's default priority classes)"
    if name not in objects.kind_defaults:
        return {}, f"{subject} is not in the input: add the ConfigMap to the input"
    try:
        return decode_workload_defaults(objects.kind_defaults[name]), ""
    except FieldError as error:
        return {}, f"{subject} is ignored: {error}"


def _format_names(names: Iterable[str]) -> str:
    return join_names(sorted(names))
