"""What pinfold knows about the controllers of custom resources: how many pods they create from a template, and what they add.

A count is the product of the counts in the levels around the template. So a kind needs a rule here only if it does not call
that field `replicas`. Sources: the API types and controllers of KubeRay, JobSet, LeaderWorkerSet, Kubeflow, Knative and Grove.

| kind | pods for each template |
| --- | --- |
| RayCluster, RayJob, RayService | `replicas`, kept between `minReplicas` and `maxReplicas`, times `numOfHosts` |
| JobSet | `replicas` times the lower of `parallelism` and `completions` |
| LeaderWorkerSet | `replicas` times `size`; with a `leaderTemplate`, one pod of each group uses that |
| TrainingRuntime, ClusterTrainingRuntime, TrainJob | `numNodes` |
| Knative Service, InferenceService | the minimum scale, and at least one for Knative |
| PodCliqueSet | the `replicas` of the set, the scaling group and the clique, multiplied |
| others, such as PyTorchJob, MPIJob, AppWrapper, Rollout and Volcano's Job | the product of the counts around the template |
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import zip_longest
from math import prod

from pinfold.pods.formats.workloads.embedded_pods import EmbeddedPod, Level, has_containers, has_resources
from pinfold.support.parsing.fields import Field

RAY = "ray.io"
TRAINER = "trainer.kubeflow.org"
KNATIVE = "serving.knative.dev"
KSERVE = "serving.kserve.io"
_TRAINING_RUNTIMES = ("TrainingRuntime", "ClusterTrainingRuntime")
type Count = tuple[int, str]  # a number, and the field that states it

_MAX_COUNT = 2**31 - 1
# in a level without `replicas`
_OTHER_COUNTS = ("count", "instances", "minReplicas", "slices", "members", "numberOfInstances", "replicaCount")
_AMBIGUOUS_COUNTS = ("size", "clusterSize", "nodes", "servers")  # these count only the level's own pod
_TEMPLATE_NAMES = ("template", "templatespec", "podspec")
_KNATIVE_MINIMUMS = tuple(
    f"autoscaling.knative.dev/{name}" for name in ("min-scale", "minScale", "initial-scale", "initialScale")
)
_QOS_RULE = "one container without equal requests and limits makes a pod Burstable, without exclusive CPUs"
# by API group; a kind or a part of the template's path may follow
_ADDITIONS = frozendict(
    {
        (RAY, "workerGroupSpecs"): "KubeRay adds the init container wait-gcs-ready, with equal requests and limits",
        ("kubeflow.org", "pytorchReplicaSpecs.Worker"): "the training operator adds the init container init-pytorch, "
        "by default with unequal requests and limits, if the job has a Master",
        (
            TRAINER,
            "Runtime",
        ): "a TrainJob can replace the resources and the number of nodes, and plugins can add containers",
        (KNATIVE, ""): "Knative adds the sidecar queue-proxy, by default without limits",
        (KSERVE, ""): "KServe can add default resources, the init container storage-initializer, and sidecars",
        ("argoproj.io", "Workflow"): "Argo adds the containers init and wait, by default without limits",
        ("grove.io", ""): "Grove adds an init container to a clique that starts after another",
    }
)


@dataclass(frozen=True, slots=True)
class Replicas:
    """How many pods a controller creates from one template."""

    count: int | None  # None for one on each node
    source: str = ""  # the fields that state it
    idle: str = ""  # why it creates none now


def count_pods(found: EmbeddedPod) -> Replicas:
    """Return the number of pods that run at the same time. Raises FieldError if a count is invalid."""
    levels = found.level.list_ancestors()
    idle = next((*_list_switches(level) for level in levels), "")
    if found.level.kind.endswith("DaemonSet"):
        return Replicas(None, idle=idle)
    factors: list[Count] = []
    for level, child in zip_longest(levels, levels[1:]):
        if found.replicas is None or level.owner is not found.level.owner:
            factors += _list_factors(level, child)
    factors += [found.replicas] if found.replicas and found.replicas[1] else []
    idle = idle or next((f"{path} is 0" for count, path in factors if not count), "")
    source = " x ".join(f"{count} ({path})" for count, path in factors if count != 1)
    return Replicas(min(prod(count for count, _ in factors), _MAX_COUNT), source, idle)


def _list_switches(level: Level) -> Iterator[str]:
    for holder, key in ((level, "suspend"), (level, "paused"), (level.get("runPolicy"), "suspend")):
        if holder.value.get(key) is True:
            yield f"{holder.get(key).path} is true"


def _list_factors(level: Level, child: Level | None) -> list[Count]:
    """Return the counts that a level states for the pods below `child`, or for its own pod."""
    below = child.name if child else ""
    counts: list[Count | None]
    if level.name == "workerGroupSpecs":
        counts = [_count_ray_workers(level), decode_count(level, "numOfHosts")]
    elif level.name == "leaderWorkerTemplate":
        counts = [_count_workers(level) if below == "workerTemplate" else None]
    elif level.name == "replicatedJobs" and level.kind in _TRAINING_RUNTIMES and is_trainer_job(level):
        return _count_trainer_nodes(level)
    elif level.name == "cliques" and level.parent is not None:
        counts = [_count_scaling_group(level.parent, level.value.get("name"))]
    elif level.group == KNATIVE and child is None:
        counts = [_count_knative_pods(level)]
    elif level.group == KSERVE and below == "worker":
        counts = [decode_count(level, "replicas"), _count_model_workers(level.get("parallelism"))]
    elif below == "template" and level.group != KSERVE and level.value.keys() & {"parallelism", "completions"}:
        counts = [_count_job_pods(level)]
    elif child is not None and _is_other_role(child, level):
        counts = []
    elif level.value.get("replicas") is not None and not isinstance(level.value["replicas"], dict | list):
        counts = [decode_count(level, "replicas")]
    else:
        is_own = child is None or child.name.lower().endswith(_TEMPLATE_NAMES)
        known = _OTHER_COUNTS + (_AMBIGUOUS_COUNTS if is_own else ())
        names = [name for name in known if type(level.value.get(name)) is int]
        counts = [decode_count(level, name) for name in names[:1]]
    return [count for count in counts if count is not None]


def _is_other_role(child: Level, level: Level) -> bool:
    """Return whether the level's count is for a pod that it describes itself, and not for those below `child`."""
    has_template = any(key.lower().endswith(_TEMPLATE_NAMES) for key in level.value)
    has_own_pod = has_template or has_resources(level) or has_containers(level.value)
    return has_own_pod and not child.name.lower().endswith((*_TEMPLATE_NAMES, "workloadref"))


def decode_count(level: Level, key: str) -> Count | None:
    """Return the count in a field, if it is set. Raises FieldError if it is invalid."""
    field = Field(level.value.get(key), level.get(key).path)
    if (number := field.integer()) is None:
        return None
    if number < 0:
        raise field.error("must not be negative")
    return number, field.path


def _count_job_pods(spec: Level) -> Count | None:
    if str(spec.value.get("parallelism")).endswith("%"):  # of the nodes, in OpenKruise's BroadcastJob
        return None
    parallelism = decode_count(spec, "parallelism") or (1, "")
    return min(parallelism, decode_count(spec, "completions") or parallelism)


def _count_ray_workers(group: Level) -> Count:
    least = decode_count(group, "minReplicas")
    wanted = decode_count(group, "replicas") or (0, group.get("replicas").path)
    if least is not None and least[0] > wanted[0]:
        return least
    most = decode_count(group, "maxReplicas")
    return most if most is not None and most[0] < wanted[0] else wanted


def _count_workers(group: Level) -> Count | None:
    """Return the pods of one group that use the worker template. That includes the leader, unless it has its own."""
    size = decode_count(group, "size")
    if not group.get("leaderTemplate").value:
        return size
    return max((size[0] if size else 1) - 1, 0), f"{group.get('size').path} minus the leader"


def _count_model_workers(parallelism: Level) -> Count:
    """Return the workers beside each leader of an LLMInferenceService."""
    data, local, pipeline = (decode_count(parallelism, key) or (1, "") for key in ("data", "dataLocal", "pipeline"))
    size = data[0] // max(local[0], 1) if data[1] or local[1] else pipeline[0]
    return max(size - 1, 0), f"{parallelism.path} minus the leader"


def is_trainer_job(job: Level) -> bool:
    """Return whether this replicated job of a training runtime runs the nodes. With MPI, its launcher has the same label."""
    step = job.get("template").get("metadata").get("labels").value.get(f"{TRAINER}/trainjob-ancestor-step")
    is_mpi = "mpi" in job.owner.get("spec").get("mlPolicy").value
    return job.value.get("name") == "node" or (step == "trainer" and not is_mpi)


def _count_trainer_nodes(job: Level) -> list[Count]:
    policy = job.owner.get("spec").get("mlPolicy")
    if (nodes := decode_count(policy, "numNodes")) is None:
        return []
    if policy.get("mpi").value.get("runLauncherAsNode") is True and nodes[0] > 1:
        return [(nodes[0] - 1, f"{nodes[1]} minus the launcher")]
    return [nodes]


def _count_scaling_group(template: Level, clique: object) -> Count | None:
    for group in template.get_all("podCliqueScalingGroups"):
        if isinstance(names := group.value.get("cliqueNames"), list) and clique in names:
            return decode_count(group, "replicas")
    return None


def _count_knative_pods(template: Level) -> Count | None:
    annotations = template.get("metadata").get("annotations")
    counts = [
        (int(text), f"{annotations.path}[{key}]")
        for key in _KNATIVE_MINIMUMS
        if re.fullmatch(r"[1-9][0-9]{0,8}", text := str(annotations.value.get(key)))
    ]
    return max(counts, default=None)


def describe_other_use(level: Level) -> str:
    """Return why the pods of a template do not run beside the other pods of the input; "" if they do."""
    if level.kind.endswith(("Template", "Runtime", "Config", "Container")):
        return "the object is a template for other objects"
    if level.kind.endswith("Workflow"):
        return "the steps of a workflow run at different times"
    return ""


def describe_additions(level: Level) -> str:
    """Return what the controller may add to the pods of a template, and why that matters."""
    additions = [
        text
        for (group, part), text in _ADDITIONS.items()
        if level.group == group and (part in level.path or part in level.kind)
    ]
    if level.group == RAY and level.parent is not None and level.parent.name == "headGroupSpec":
        cluster = level.parent.parent
        if cluster is not None and cluster.value.get("enableInTreeAutoscaling") is True:
            resources = cluster.get("autoscalerOptions").get("resources")
            source = resources.path if resources.value else "equal requests and limits"
            additions.append(f"KubeRay adds the container autoscaler, with {source}")
    added = "; ".join(additions) or "the controller can add sidecars and init containers"
    return f"{added}; the result omits this, and {_QOS_RULE}"
