"""The PodGroup that KAI-Scheduler's pod grouper creates for a pod and its owner.

Each property comes from the first of its sources. A label or annotation of the owner takes precedence over the pod's.

* Queue: the queue label, the label `project`, `default-queue`.
* Priority class: the label `priorityClassName`, the pod's spec, the global default. If that class does not exist: the default for
  the owner's kind, and then `inference` for a Deployment and `train` for other kinds.
* Preemptibility: the label, the default for the owner's kind, a priority below 100.
* Minimum members: the annotation of a Job or Deployment, or with profile 0.19 of a Parallel StatefulSet; otherwise 1.
* Topology: the annotations of the owner only.

With `gangScheduleDeployment: false`, each pod of a Deployment has its own group.

Source: KAI-Scheduler pkg/podgrouper (defaultgrouper, job, deployment, statefulset, cronjobs, podjob). Which pods need
a group is decided in `pinfold.parts.queues.simulator.completion`.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from pinfold.model.pod import Pod
from pinfold.model.queue import Preemptibility
from pinfold.parts.queues.formats.kai_settings import WorkloadKindDefaults
from pinfold.parts.queues.formats.workload_manifests import MIN_MEMBER_ANNOTATION, Workload, parse_min_member
from pinfold.parts.queues.rules.options import Profile
from pinfold.parts.queues.simulator.shards import Part
from pinfold.parts.queues.values import PodGroup
from pinfold.policies.pods.kai import PREEMPTIBILITY_LABEL, PRIORITY_CLASS_LABEL
from pinfold.support.parsing.go_durations import duration

DEFAULT_QUEUE = "default-queue"  # for pods that name no queue
DEFAULT_CLASS = "train"
_DEPLOYMENT_CLASS = "inference"
_PROJECT_LABEL = "project"
_TOPOLOGY = "kai.scheduler/topology"
_REQUIRED_LEVEL = "kai.scheduler/topology-required-placement"
_PREFERRED_LEVEL = "kai.scheduler/topology-preferred-placement"
_PREEMPTION_DELAY = "kai.scheduler/preemption-delay"
_STALENESS = "kai.scheduler/staleness-grace-period"
_PREEMPTIBILITIES = frozendict({each.value: each for each in Preemptibility})


@dataclass(frozen=True, slots=True)
class PodGrouper:
    """A model of KAI's pod grouper, with the cluster settings that it depends on."""

    part: Part  # KAI's settings
    queues: Collection[str]
    priority_classes: Collection[str]  # the names of the existing classes
    global_default: str = ""  # the class that the API server assigns to new pods that name none
    defaults: Mapping[str, WorkloadKindDefaults] = frozendict()  # by "Kind.group" or "Kind"
    profile: Profile = Profile.V0_18

    def build_pod_group(
        self, name: str, owner: Workload, pod: Pod, creation_time: int, preemption_delay_start: float
    ) -> PodGroup:
        """Return the pod group for a pod and its owner. A pod without an owner is its own owner.

        creation_time: the pod group's creation time in Unix seconds, which orders jobs of equal priority.
        preemption_delay_start: the Unix time at which the pod group's preemption delay starts.
        """
        topology = owner.annotations.get(_TOPOLOGY, "")
        delay = _parse_duration_annotation(_PREEMPTION_DELAY, owner, pod)
        node_pool = {key: value for key, value in pod.labels.items() if key == self.part.label}
        return PodGroup(
            pod.namespace,
            name,
            queue=self.resolve_queue_name(owner, pod),
            priority_class=self._resolve_priority_class(owner, pod),
            preemptibility=self._resolve_preemptibility(owner, pod),
            min_member=self._resolve_min_member(owner),
            created=creation_time,
            delayed_until=preemption_delay_start + delay if delay else 0.0,
            topology=topology,
            topology_level=owner.annotations.get(_REQUIRED_LEVEL, "") if topology else "",
            preferred_level=owner.annotations.get(_PREFERRED_LEVEL, "") if topology else "",
            stale_seconds=_parse_duration_annotation(_STALENESS, owner, pod, allow_negative=True),
            labels={**node_pool, **owner.labels},
        )

    def uses_one_group_per_pod(self, owner: Workload) -> bool:
        """Return whether every pod of the workload is put in a separate pod group."""
        return owner.kind == "Deployment" and self.part.settings.get("gangScheduleDeployment") is False

    def resolve_queue_name(self, owner: Workload, pod: Pod) -> str:
        """Return the name of the workload's queue, or "" if no label names a queue and there is no default queue."""
        if (queue := _get_label_from_owner_or_pod(self.part.queue_label, owner, pod)) is not None:
            return queue
        if project := _get_label_from_owner_or_pod(_PROJECT_LABEL, owner, pod):
            return f"{project}-{pod.labels[self.part.label]}" if self.part.label in pod.labels else project
        return DEFAULT_QUEUE if DEFAULT_QUEUE in self.queues else ""

    def requested_priority_class(self, owner: Workload, pod: Pod) -> str:
        """Return the priority class requested by a label or by the pod's spec, whether or not that class exists."""
        if (labelled := _get_label_from_owner_or_pod(PRIORITY_CLASS_LABEL, owner, pod)) is not None:
            return labelled
        return pod.priority_class_name or (self.global_default if pod.priority is None else "")

    def describe_ignored_annotations(self, owner: Workload, pod: Pod) -> Iterator[str]:
        """Yield warnings about annotations that are set but have no effect in KAI."""
        for key in (MIN_MEMBER_ANNOTATION, _TOPOLOGY, _REQUIRED_LEVEL, _PREFERRED_LEVEL):
            if key in pod.annotations and key not in owner.annotations:
                yield f"{key} has no effect in the pod template: set it in the workload's own metadata"
        if MIN_MEMBER_ANNOTATION in owner.annotations and not self._supports_min_member(owner):
            yield f"KAI-Scheduler {self.profile} ignores {MIN_MEMBER_ANNOTATION} on this workload"
        if _TOPOLOGY not in owner.annotations and owner.annotations.keys() & {_REQUIRED_LEVEL, _PREFERRED_LEVEL}:
            yield f"the topology placement annotations have no effect without the annotation {_TOPOLOGY}"

    def _resolve_priority_class(self, owner: Workload, pod: Pod) -> str:
        candidates = self.requested_priority_class(owner, pod), self._get_workload_kind_defaults(owner).priority_class
        fallback = _DEPLOYMENT_CLASS if owner.kind == "Deployment" else DEFAULT_CLASS
        return next((name for name in candidates if name in self.priority_classes), fallback)

    def _resolve_preemptibility(self, owner: Workload, pod: Pod) -> Preemptibility:
        labelled = (each.labels.get(PREEMPTIBILITY_LABEL) for each in (owner, pod))
        candidates = *labelled, self._get_workload_kind_defaults(owner).preemptibility.lower()
        return next((_PREEMPTIBILITIES[each] for each in candidates if each in _PREEMPTIBILITIES), Preemptibility.UNSET)

    def _get_workload_kind_defaults(self, owner: Workload) -> WorkloadKindDefaults:
        kind = "Job" if owner.kind == "CronJob" else owner.kind
        return self.defaults.get(f"{kind}.{owner.api_group}") or self.defaults.get(kind, WorkloadKindDefaults())

    def _supports_min_member(self, owner: Workload) -> bool:
        if owner.kind == "StatefulSet":
            return self.profile is Profile.MAIN and not owner.sequential
        return owner.kind in ("Job", "Deployment") and not self.uses_one_group_per_pod(owner)

    def _resolve_min_member(self, owner: Workload) -> int:
        least = parse_min_member(owner.annotations.get(MIN_MEMBER_ANNOTATION, ""))
        return least if least is not None and self._supports_min_member(owner) else 1


def pod_as_workload(pod: Pod) -> Workload:
    """Return a Workload that represents a pod without an owner."""
    return Workload("Pod", "", pod.namespace, pod.name, pod.labels, pod.annotations)


def spark_group_name(pod: Pod) -> str:
    """Return the pod group name that all pods of a Spark application share, or "" if this is not a Spark pod."""
    return pod.labels.get("spark-app-selector", "") if "spark-app-name" in pod.labels else ""


def _get_label_from_owner_or_pod(key: str, owner: Workload, pod: Pod) -> str | None:
    return owner.labels.get(key, pod.labels.get(key))


def _parse_duration_annotation(key: str, owner: Workload, pod: Pod, *, allow_negative: bool = False) -> float | None:
    """Return the duration in the annotation `key` in seconds. A valid value on the owner overrides the pod's."""
    for text in (each.annotations[key] for each in (owner, pod) if key in each.annotations):
        negative = allow_negative and text.startswith("-")
        if (seconds := duration(text[1:] if negative else text)) is not None:
            return -seconds if negative else seconds
    return None
