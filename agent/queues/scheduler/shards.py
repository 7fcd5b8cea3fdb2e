"""One shard of a cluster: the nodes, queues and jobs that one of KAI-Scheduler's schedulers sees, and its settings.

A SchedulingShard names a value of the partition label. A scheduler without one sees what has no such label, and nothing else.
Source: KAI-Scheduler pkg/scheduler/conf, pkg/operator/operands/scheduler.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from agent.errors import BadInputError
from agent.formats.kai_settings import DEFAULTS_CONFIG_MAP, NODE_POOL_LABEL, Shard
from agent.formats.queue_objects import QueueObjects
from agent.formats.safe_text import visible
from agent.model.pod import Pod
from agent.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL, PodGroup
from agent.queues.rules.options import LATER_SETTINGS, READ_SETTINGS, Profile, QueueOptions
from agent.queues.rules.workloads import SCHEDULER_NAME
from agent.queues.scheduler.jobs import Job, first_pod_of, workload_of

DEFAULT_SHARD = "default"  # the one that KAI-Scheduler makes itself
_WORKERS = "node-role.kubernetes.io/"
_HERE = {  # settings that this module, charges and the resize check go by
    "schedulerName",
    "queueLabelKey",
    "nodePoolLabelKey",
    "metricsNamespace",
    "gangScheduleDeployment",
    DEFAULTS_CONFIG_MAP,
    "validateQuota",
    "blockUpsizeOnBoundedQueues",
    "restrict-node-scheduling",
    "cpu-worker-node-label-key",
    "gpu-worker-node-label-key",
}
_USUAL: Mapping[str, object] = {  # what KAI-Scheduler does anyway
    "full-hierarchy-fairness": True,
    "deferred-resize-preemption": False,
    "steadyFairShareReclaim": False,
    "max-consolidation-preemptees": 16,
    "default-staleness-grace-period": 60,
    "defaultPreemptMinRuntime": 0,
    "defaultReclaimMinRuntime": 0,
    "reclaimResolveMethod": "lca",
}


class ShardError(BadInputError):
    """A shard that does not exist."""


@dataclass(frozen=True, slots=True)
class Part:
    """What one scheduler sees. Without a SchedulingShard that is everything."""

    shard: Shard | None = None
    others: tuple[str, ...] = ()  # names of the other shards
    settings: Mapping[str, object] = field(default_factory=dict)  # by KAI's names: the Config's, then the shard's
    whole: QueueObjects = field(default_factory=QueueObjects, repr=False, compare=False)  # the objects of all shards
    label: str = NODE_POOL_LABEL  # the partition label

    @property
    def name(self) -> str:
        """The shard's name, "" for everything."""
        return "" if self.shard is None else self.shard.name

    @property
    def queue_label(self) -> str:
        """The label of a pod that names its queue."""
        return str(self.settings.get("queueLabelKey", QUEUE_LABEL))

    @property
    def scheduler_name(self) -> str:
        """What pods name that are the scheduler's."""
        return str(self.settings.get("schedulerName", SCHEDULER_NAME))

    def options(self, base: QueueOptions, given: Collection[str] = ()) -> QueueOptions:
        """Return `base` with the shard's settings and the queues' past usage.

        given: names of the options that the settings do not override.
        """
        return replace(
            base.with_settings(self.settings, given),
            past_usage=self.whole.usage or base.past_usage,
            ignored_settings=tuple(key for key in self._changed_settings() if key not in READ_SETTINGS),
        )

    def _changed_settings(self) -> Iterator[str]:
        """Yield the settings that differ from KAI's defaults and that only `QueueOptions` could apply."""
        for key in sorted(self.settings.keys() - _HERE):
            if self.settings[key] != _USUAL.get(key) and not (key == "usageDBConfig" and self.whole.usage):
                yield key

    def usage_remarks(self, options: QueueOptions) -> Iterator[str]:
        """Report a k-value without past usage, and past usage of queues that do not exist."""
        if options.k_value_given and options.k_value and not options.past_usage:
            yield (
                f"the k-value {options.k_value:g} has no effect without past usage: "
                "add a QueueUsage document to the objects, or pass it with --usage"
            )
        for name in sorted(self.whole.usage.keys() - {queue.name for queue in self.whole.queues}):
            yield f"QueueUsage: queue {visible(name)} does not exist, so its entry is ignored"

    def has(self, labels: Mapping[str, str]) -> bool:
        """Whether an object with these labels belongs to it."""
        if self.shard is None:
            return True
        value = labels.get(self.label)
        return value == self.shard.partition if self.shard.partition else value is None

    def has_node(self, labels: Mapping[str, str]) -> bool:
        """Whether its scheduler places pods on a node with these labels."""
        if not self.has(labels):
            return False
        if self.settings.get("restrict-node-scheduling") is not True:
            return True
        keys = (
            str(self.settings.get(f"{kind}-worker-node-label-key", f"{_WORKERS}{kind}-worker"))
            for kind in ("cpu", "gpu")
        )
        return any(key in labels for key in keys)

    def remarks(self, profile: Profile = Profile.MAIN) -> Iterator[str]:
        """Settings that nothing here goes by although they could change an answer; nodes and queues that no scheduler sees."""
        if self.shard is not None:
            shards = [part_of(self.whole, name) for name in (self.name, *self.others)]
            for kind, objects in (("node", self.whole.nodes), ("queue", self.whole.queues)):
                lost = [each.name for each in objects if not any(part.has(each.labels) for part in shards)]
                if lost:
                    more = f" and {len(lost) - 3} more" if len(lost) > 3 else ""
                    yield f"no SchedulingShard takes {kind} {', '.join(lost[:3])}{more}: see the label {self.label}"
        owner = f"SchedulingShard {self.name}" if self.name else "Config"
        for key in self._changed_settings():
            if key not in READ_SETTINGS:
                yield f"{owner} sets {key}, which this answer does not go by"
            elif profile is Profile.V0_18 and key in LATER_SETTINGS:
                yield f"{owner} sets {key}, which KAI-Scheduler {profile} does not know: choose the profile {Profile.MAIN}"


def part_of(objects: QueueObjects, name: str = "") -> Part:
    """The part of the shard of this name; "": the shard `default`, or the only one. Raises ShardError."""
    shards = {shard.name: shard for shard in objects.shards}
    if not shards and not name:
        return Part(settings=objects.settings, whole=objects)
    wanted = name or (DEFAULT_SHARD if DEFAULT_SHARD in shards else next(iter(shards)))
    if wanted not in shards:
        known = f"there are {', '.join(sorted(shards))}" if shards else "add schedulingshards to kubectl get"
        raise ShardError(f"no SchedulingShard {wanted}", hint=known)
    shard = shards[wanted]
    others, settings = tuple(sorted(shards.keys() - {wanted})), {**objects.settings, **shard.settings}
    return Part(shard, others, settings, objects, str(settings.get("nodePoolLabelKey", NODE_POOL_LABEL)))


def placed(jobs: Iterable[Job], part: Part) -> Iterator[Job]:
    """The jobs; one whose queue belongs to another shard says so, since its scheduler never looks at it."""
    foreign = {each.name: each for each in part.whole.queues if not part.has(each.labels)}
    for job in jobs:
        if (queue := foreign.get(job.queue)) is None:
            yield job
            continue
        value, other = queue.labels.get(part.label), shard_with(part.whole, queue.labels)
        needed = f"no label {part.label}" if value is None else f"the label {part.label}={value}"
        where = f"shard {other}" if other else "no shard"
        text = f"queue {job.queue} belongs to {where}, and the job to {part.name}; its pods need {needed}"
        yield replace(job, hindrance=text)


def shard_with(objects: QueueObjects, labels: Mapping[str, str]) -> str:
    """The shard of what has these labels, "" where there is none."""
    parts = (part_of(objects, each.name) for each in objects.shards)
    return next((part.name for part in parts if part.has(labels)), "")


def shard_of_job(objects: QueueObjects, job: str) -> str:
    """The shard that a job, "namespace/name", belongs to; "" where nothing says it. Raises ShardError where there is none."""
    if not objects.shards:
        return ""
    pod = next((each for each in objects.pods if each.namespaced_name == job), None)
    if pod is None and not any(job in _names(each) for each in objects.pod_groups):
        pod = next((each for each in objects.pods if each.namespaced_name == first_pod_of(job)), None)
    names = {job}
    if pod is not None and (own := pod.annotations.get(POD_GROUP_ANNOTATION)):
        names.add(f"{pod.namespace}/{own}")
    groups = (each for each in objects.pod_groups if not names.isdisjoint(_names(each)))
    group = next(groups, None)
    if group is None and pod is None:
        return ""
    labels = group.labels if group is not None else pod.labels if pod is not None else {}
    if not (shard := shard_with(objects, labels)):
        label = part_of(objects).label
        told = f"the label {label}={labels[label]}" if label in labels else f"no label {label}"
        raise ShardError(
            f"no scheduler looks at {job}: it has {told}, and no SchedulingShard takes such jobs",
            hint="correct the label, or add a SchedulingShard with that partitionLabelValue",
        )
    return shard


def _names(group: PodGroup) -> tuple[str, str]:
    return f"{group.namespace}/{group.name}", f"{group.namespace}/{workload_of(group.name)}"


def narrowed(objects: QueueObjects, part: Part) -> QueueObjects:
    """The objects that its scheduler sees."""
    if part.shard is None:
        return objects
    groups = tuple(group for group in objects.pod_groups if part.has(group.labels))
    nodes = tuple(node for node in objects.nodes if part.has_node(node.labels))
    foreign = {(group.namespace, group.name) for group in objects.pod_groups} - {
        (group.namespace, group.name) for group in groups
    }
    return replace(
        objects,
        queues=tuple(queue for queue in objects.queues if part.has(queue.labels)),
        pod_groups=groups,
        nodes=nodes,
        pods=tuple(_pods(objects.pods, part, foreign, {node.name for node in nodes})),
    )


def _pods(
    pods: Collection[Pod], part: Part, foreign: Collection[tuple[str, str]], nodes: Collection[str]
) -> Iterator[Pod]:
    """The pods of its jobs. One of another shard that runs on its nodes takes room there, and is of no queue."""
    for pod in pods:
        group = pod.annotations.get(POD_GROUP_ANNOTATION)
        elsewhere = (pod.namespace, group) in foreign if group else not part.has(pod.labels)
        if not elsewhere:
            yield pod
        elif pod.node_name in nodes:
            yield replace(pod, annotations={}, labels={})
