"""Scheduling shards: the nodes, queues, jobs and settings of one KAI-Scheduler instance.

A SchedulingShard selects objects by the value of the partition label. A shard without a value selects only objects
that do not have the label. Source: KAI-Scheduler pkg/scheduler/conf, pkg/operator/operands/scheduler.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from pinfold.errors import BadInputError
from pinfold.model.pod import Pod
from pinfold.model.queue import POD_GROUP_ANNOTATION, QUEUE_LABEL, SCHEDULER_NAME, Preemptibility
from pinfold.model.text.plurals import join_names
from pinfold.model.text.safe_text import visible
from pinfold.parts.queues.formats.kai_settings import DEFAULTS_CONFIG_MAP, NODE_POOL_LABEL, Shard
from pinfold.parts.queues.formats.queue_objects import QueueObjects, may_have_rejected
from pinfold.parts.queues.rules.options import LATER_SETTINGS, READ_SETTINGS, Profile, QueueOptions
from pinfold.parts.queues.simulator.jobs import Job, first_pod_name, workload_of
from pinfold.parts.queues.values import PodGroup

DEFAULT_SHARD = "default"  # the shard that KAI-Scheduler creates automatically
_WORKERS = "node-role.kubernetes.io/"
_APPLIED_SETTINGS = {  # settings that this module, the charges and the resize check apply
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
_KAI_DEFAULTS: Mapping[str, object] = frozendict(
    {  # KAI-Scheduler's defaults
        "full-hierarchy-fairness": True,
        "deferred-resize-preemption": False,
        "steadyFairShareReclaim": False,
        "max-consolidation-preemptees": 16,
        "default-staleness-grace-period": 60,
        "defaultPreemptMinRuntime": 0,
        "defaultReclaimMinRuntime": 0,
        "reclaimResolveMethod": "lca",
    }
)


class ShardError(BadInputError):
    """The requested shard does not exist."""


@dataclass(frozen=True, slots=True)
class Part:
    """The part of the cluster that one scheduler manages: a SchedulingShard, or everything if there are no shards."""

    shard: Shard | None = None
    others: tuple[str, ...] = ()  # names of the other shards
    # the Config's settings overlaid with the shard's, by KAI's names
    settings: Mapping[str, object] = frozendict()
    whole: QueueObjects = field(default_factory=QueueObjects, repr=False, compare=False)  # the objects of all shards
    label: str = NODE_POOL_LABEL  # the partition label

    @property
    def name(self) -> str:
        """The shard's name, or "" for the whole cluster."""
        return "" if self.shard is None else self.shard.name

    @property
    def queue_label(self) -> str:
        """The key of the pod label that names the queue."""
        return str(self.settings.get("queueLabelKey", QUEUE_LABEL))

    @property
    def scheduler_name(self) -> str:
        """The `schedulerName` of this scheduler's pods."""
        return str(self.settings.get("schedulerName", SCHEDULER_NAME))

    def build_queue_options(
        self, base_options: QueueOptions, explicit_option_names: Collection[str] = ()
    ) -> QueueOptions:
        """Return a copy of `base_options` with the shard's settings and the queues' past usage applied.

        explicit_option_names: the names of the explicitly set options, which the shard's settings do not override.
        """
        return replace(
            base_options.with_settings(self.settings, explicit_option_names),
            past_usage=self.whole.usage or base_options.past_usage,
            ignored_settings=tuple(key for key in self._find_non_default_settings() if key not in READ_SETTINGS),
        )

    def _find_non_default_settings(self) -> Iterator[str]:
        """Yield the names of the non-default KAI settings, except those that sharding or accounting already applies."""
        for key in sorted(self.settings.keys() - _APPLIED_SETTINGS):
            if self.settings[key] != _KAI_DEFAULTS.get(key) and not (key == "usageDBConfig" and self.whole.usage):
                yield key

    def find_past_usage_problems(self, options: QueueOptions) -> Iterator[str]:
        """Yield notes if `kValue` is set without past usage, or if past usage is given for a queue that does not exist."""
        if options.k_value_given and options.k_value and not options.past_usage:
            yield (
                f"the k-value {options.k_value:g} has no effect without past usage: "
                "add a QueueUsage document to the input, or pass one with --usage"
            )
        for name in sorted(self.whole.usage.keys() - {queue.name for queue in self.whole.queues}):
            yield f"QueueUsage: queue {visible(name)} does not exist, so its entry is ignored"

    def has(self, labels: Mapping[str, str]) -> bool:
        """Return whether an object with these labels belongs to this shard."""
        if self.shard is None:
            return True
        value = labels.get(self.label)
        return value == self.shard.partition if self.shard.partition else value is None

    def has_node(self, labels: Mapping[str, str]) -> bool:
        """Return whether this shard's scheduler may use a node with these labels."""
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
        """Yield notes about ignored settings that could change a result, and about nodes and queues that no shard selects."""
        if self.shard is not None:
            shards = [part_of(self.whole, name) for name in (self.name, *self.others)]
            for kind, objects in (("node", self.whole.nodes), ("queue", self.whole.queues)):
                lost = [each.name for each in objects if not any(part.has(each.labels) for part in shards)]
                if lost:
                    yield f"no SchedulingShard selects {kind} {join_names(lost)}: correct the label {self.label}"
        owner = f"SchedulingShard {self.name}" if self.name else "Config"
        for key in self._find_non_default_settings():
            if key not in READ_SETTINGS:
                yield f"{owner} sets {key}, which this result ignores"
            elif profile is Profile.V0_18 and key in LATER_SETTINGS:
                yield f"{owner} sets {key}, which KAI-Scheduler {profile} does not support: use the profile 0.19"
        semi_preemptible = [
            f"{group.namespace}/{group.name}"
            for group in self.whole.pod_groups
            if group.preemptibility is Preemptibility.SEMI_PREEMPTIBLE
        ]
        if semi_preemptible and profile is Profile.V0_18:
            yield (
                f"KAI-Scheduler {profile} ignores semi-preemptible in PodGroup {join_names(semi_preemptible)}, "
                "and goes by the priority class: use the profile 0.19"
            )


def part_of(objects: QueueObjects, name: str = "") -> Part:
    """Return the named shard. An empty name selects the shard `default` if it exists, and otherwise the first shard.

    Raises ShardError if the shard does not exist.
    """
    shards = {shard.name: shard for shard in objects.shards}
    if not shards and not name:
        return Part(settings=objects.settings, whole=objects)
    wanted = name or (DEFAULT_SHARD if DEFAULT_SHARD in shards else next(iter(shards)))
    if wanted not in shards:
        if shards:
            hint = f"available shards: {', '.join(sorted(shards))}"
        elif may_have_rejected(objects, "SchedulingShard"):
            hint = "correct the rejected objects, which `pinfold queues status` lists without --shard"
        else:
            hint = "add `schedulingshards` to the kubectl get command"
        raise ShardError(f"SchedulingShard {wanted} not found", hint=hint)
    shard = shards[wanted]
    others, settings = tuple(sorted(shards.keys() - {wanted})), {**objects.settings, **shard.settings}
    return Part(shard, others, settings, objects, str(settings.get("nodePoolLabelKey", NODE_POOL_LABEL)))


def placed(jobs: Iterable[Job], part: Part) -> Iterator[Job]:
    """Yield the jobs. A job whose queue belongs to another shard is marked as unschedulable."""
    foreign = {each.name: each for each in part.whole.queues if not part.has(each.labels)}
    for job in jobs:
        if (queue := foreign.get(job.queue)) is None:
            yield job
            continue
        value, other = queue.labels.get(part.label), shard_with(part.whole, queue.labels)
        needed = f"no label {part.label}" if value is None else f"the label {part.label}={value}"
        where = f"shard {other}" if other else "no shard"
        text = f"queue {job.queue} belongs to {where}, but the job belongs to shard {part.name}; its pods must have {needed}"
        yield replace(job, hindrance=text)


def shard_with(objects: QueueObjects, labels: Mapping[str, str]) -> str:
    """Return the name of the shard that selects these labels, or "" if there is none."""
    parts = (part_of(objects, each.name) for each in objects.shards)
    return next((part.name for part in parts if part.has(labels)), "")


def shard_of_job(objects: QueueObjects, job: str) -> str:
    """Return the shard of the job "namespace/name", or "" if the job is unknown or there are no shards.

    Raises ShardError if no shard selects the job.
    """
    if not objects.shards:
        return ""
    pod = next((each for each in objects.pods if each.namespaced_name == job), None)
    if pod is None and not any(job in _group_and_workload_names(each) for each in objects.pod_groups):
        pod = next((each for each in objects.pods if each.namespaced_name == first_pod_name(job)), None)
    names = {job}
    if pod is not None and (own := pod.annotations.get(POD_GROUP_ANNOTATION)):
        names.add(f"{pod.namespace}/{own}")
    groups = (each for each in objects.pod_groups if not names.isdisjoint(_group_and_workload_names(each)))
    group = next(groups, None)
    if group is None and pod is None:
        return ""
    labels = group.labels if group is not None else pod.labels if pod is not None else {}
    if not (shard := shard_with(objects, labels)):
        label = part_of(objects).label
        described = f"the label {label}={labels[label]}" if label in labels else f"no label {label}"
        raise ShardError(
            f"no scheduler handles {job}: it has {described}, and no SchedulingShard selects such jobs",
            hint="correct the label, or add a SchedulingShard with that partitionLabelValue",
        )
    return shard


def _group_and_workload_names(group: PodGroup) -> tuple[str, str]:
    return f"{group.namespace}/{group.name}", f"{group.namespace}/{workload_of(group.name)}"


def narrowed(objects: QueueObjects, part: Part) -> QueueObjects:
    """Return only the objects that belong to a shard."""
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
        pods=tuple(_pods_of_shard(objects.pods, part, foreign, {node.name for node in nodes})),
    )


def _pods_of_shard(
    pods: Collection[Pod],
    shard: Part,
    other_shards_pod_groups: Collection[tuple[str, str]],
    shard_nodes: Collection[str],
) -> Iterator[Pod]:
    """Yield the shard's pods, and the pods of other shards that run on its nodes.

    The pods of other shards use node capacity, but do not count against any queue.
    """
    for pod in pods:
        group = pod.annotations.get(POD_GROUP_ANNOTATION)
        elsewhere = (pod.namespace, group) in other_shards_pod_groups if group else not shard.has(pod.labels)
        if not elsewhere:
            yield pod
        elif pod.node_name in shard_nodes:
            yield replace(pod, annotations={}, labels={})
