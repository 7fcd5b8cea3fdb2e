"""Lists the pods of a custom resource: by structure, and by its controller's rules if it has no pod template.

A TrainJob is merged with its runtime if that comes earlier in the same file. A SparkApplication has one driver and its initial
executors, whose resources follow from `cores`, `coreLimit`, `memory` and Spark's overhead. A FlinkDeployment has `replicas` task
managers, or `job.parallelism` divided by the task slots.
Sources: the API types of Kubeflow Trainer, Kubeflow's Spark operator and KServe; "Running Spark on Kubernetes".
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from fractions import Fraction
from math import ceil
from typing import Any

from pinfold.model.quantity import Quantity
from pinfold.pods.formats.resource_lists import decode_resources
from pinfold.pods.formats.workloads.embedded_pods import (
    EmbeddedPod,
    Level,
    UnknownPods,
    decode_settings,
    decode_template_at,
    find_incomplete_template,
    find_other_pods,
    find_other_resources,
    has_amounts,
    has_containers,
    has_resources,
    may_create_pods,
)
from pinfold.pods.formats.workloads.workload_kinds import KSERVE, RAY, TRAINER, decode_count, is_trainer_job
from pinfold.support.parsing.fields import Field, FieldError

type Found = EmbeddedPod | UnknownPods
type Workloads = Mapping[tuple[str, str], Level]  # by kind and name

_FLINK_MAIN = "flink-main-container"
_SPARK = "sparkoperator.k8s.io"
_SPARK_MEMORY = re.compile(r"([0-9]{1,12})(?:([kmgt])i?b?)?")
_SPARK_UNITS_KIB = frozendict(k=1, m=1 << 10, g=1 << 20, t=1 << 30)
_MIN_SPARK_OVERHEAD_MIB = 384
_SCHEDULING_FIELDS = ("nodeSelector", "affinity", "tolerations")
_ROLES = ("headGroupSpec", "workerGroupSpecs", "replicatedJobs", "leaderWorkerTemplate", "workerTemplate", "cliques")
# These always create pods, also if nothing in the object describes one.
_WORKLOAD_SUFFIXES = ("Job", "JobSet", "WorkerSet", "Rollout", "InferenceService", "SparkApplication", "RayCluster")


def find_pods(root: Level, earlier: Workloads | None = None) -> list[Found]:
    """Return the pods that a custom resource describes, and those that it leaves unknown.

    earlier: the objects to which it can refer, as a TrainJob does to its runtime.
    """
    if not may_create_pods(root):
        return []
    return _search_object(root, earlier or {})


def _search_object(root: Level, earlier: Workloads) -> list[Found]:
    try:
        if (root.group, root.kind) == (TRAINER, "TrainJob"):
            return [_build_trainer_pod(root.get("spec"), earlier)]
        if root.kind == "Rollout" and root.get("spec").get("workloadRef").value:
            return [_build_referenced_pod(root.get("spec"), earlier)]
        if root.group == _SPARK and root.kind.endswith("SparkApplication"):
            spec = root.get("spec") if root.kind == "SparkApplication" else root.get("spec").get("template")
            return [_build_spark_pod(spec, role) for role in ("driver", "executor")]
        if (root.group, root.kind) == ("flink.apache.org", "FlinkDeployment"):
            roles = [root.get("spec").get(name) for name in ("jobManager", "taskManager")]
            if pods := [_build_flink_pod(root.get("spec"), role) for role in roles if role.value]:
                return pods
    except FieldError as error:
        return [UnknownPods(error.path, error.why, requests_resources=has_amounts(root.value))]
    if (root.group, root.kind) == (KSERVE, "InferenceService"):
        found = list(_build_kserve_pods(root))
    else:
        found = [*_search(child, earlier) for child in root.list_children()]
    if not any(map(_is_workload, found)) and root.kind.endswith(_WORKLOAD_SUFFIXES) and "spec" in root.value:
        hint = "pass the object that defines its pods"
        return [UnknownPods(root.get("spec").path, "has no pod template", hint, has_amounts(root.value))]
    return found


def _search(level: Level, earlier: Workloads) -> list[Found]:
    if (pod := decode_template_at(level)) is not None:
        return [pod]
    if level.is_object and "spec" in level.value:
        return _search_object(level, earlier) if may_create_pods(level) else []
    below = _search_children(level, earlier)
    if level.name in ("container", "script") and "image" in level.value:  # a step of an Argo workflow
        return [decode_settings(level, level)]
    if has_containers(level.value) or (has_resources(level) and level.group != RAY):  # KubeRay's are for sidecars
        # a template without containers is then only a patch
        return [decode_settings(level), *(each for each in below if isinstance(each, EmbeddedPod))]
    if any(isinstance(each, EmbeddedPod) for each in below):
        return below
    unknown = find_incomplete_template(level) or find_other_pods(level)
    if unknown is None and not any(map(_is_workload, below)) and _is_role(level):
        hint = "add one, or check its spelling and indentation"
        unknown = UnknownPods(level.path, "has no pod template", hint, has_amounts(level.value))
    if unknown is not None:
        return [unknown]
    resources = find_other_resources(level)
    if resources is None:
        return below
    return [resources, *filter(_is_workload, below)]


def _is_workload(part: Found) -> bool:
    return isinstance(part, EmbeddedPod) or not part.is_guess


def _is_role(level: Level) -> bool:
    """Return whether every level of this name has a pod template."""
    return level.name in _ROLES or (level.parent is not None and level.parent.name.endswith("ReplicaSpecs"))


def _search_children(level: Level, earlier: Workloads) -> list[Found]:
    children = (child for child in level.list_children() if not child.name.lower().endswith(("containers", "sidecars")))
    return [*_search(child, earlier) for child in children]


def _build_referenced_pod(spec: Level, earlier: Workloads) -> Found:
    """Return the pod of an Argo Rollout that takes its template from another workload."""
    reference = spec.get("workloadRef")
    kind, name = str(reference.value.get("kind"))[:80], str(reference.value.get("name"))[:253]
    if (workload := earlier.get((kind, name))) is None:
        return UnknownPods(reference.path, f"{kind} {name} is unknown", "put it before the Rollout, in the same file")
    template = (workload if kind == "PodTemplate" else workload.get("spec")).get("template")
    origins = {key: f"{kind} {name}: {template.path}.{key}" for key in ("metadata", "spec")}
    return EmbeddedPod(reference, {**template.value, "spec": template.get("spec").value}, origins)


def _build_trainer_pod(spec: Level, earlier: Workloads) -> Found:
    """Return the pod of a TrainJob's nodes. The other steps are the same as in its runtime."""
    trainer, reference = spec.get("trainer"), spec.get("runtimeRef").value
    kind, name = str(reference.get("kind") or "ClusterTrainingRuntime")[:80], str(reference.get("name"))[:253]
    resources, replicas = trainer.get("resourcesPerNode"), decode_count(trainer, "numNodes")
    runtime = earlier.get((kind, name), Level({})).get("spec")
    jobs = runtime.get("template").get("spec").get_all("replicatedJobs")
    job = next(filter(is_trainer_job, jobs), Level({"name": "node"}))
    template = job.get("template").get("spec").get("template")
    remedy = f"put {kind} {name} before the TrainJob, in the same file"
    if containers := [dict(container.value) for container in template.get("spec").get_all("containers")]:
        origins = {key: f"{kind} {name}: {template.path}.{key}" for key in ("metadata", "spec")}
        note = f"the pod is the trainer's template of {kind} {name}, with the TrainJob's settings"
    elif resources.value:
        containers, origins = [{"name": "node"}], {"spec": trainer.path}
        note = f"the runtime's other containers and pods are unknown; to include them, {remedy}"
    else:
        return UnknownPods(
            resources.path, "is not set, so the runtime defines the pods", remedy, has_amounts(spec.value)
        )
    for index, container in enumerate(containers):
        if container.get("name") == "node" and resources.value:
            container["resources"] = _merge_resources(Level(container).get("resources"), resources)
            origins[f"spec.containers[{index}].resources"] = resources.path
    metadata = {key: dict(template.get("metadata").get(key).value) for key in ("labels", "annotations")}
    pod_spec = {**template.get("spec").value, "containers": containers}
    for patch in _list_trainer_patches(spec, job.value.get("name")):
        for key, entries in metadata.items():
            patched = patch.get("metadata").get(key)
            entries.update(patched.value)
            origins |= {f"metadata.{key}[{entry}]": f"{patched.path}[{entry}]" for entry in patched.value}
        pod_spec |= {key: value for key, value in patch.get("spec").value.items() if key in _SCHEDULING_FIELDS}
    replicas = replicas or decode_count(runtime.get("mlPolicy"), "numNodes") or (1, "")
    return EmbeddedPod(trainer, {"metadata": metadata, "spec": pod_spec}, origins, (note,), replicas)


def _list_trainer_patches(spec: Level, job_name: object) -> Iterator[Level]:
    """Yield the TrainJob's patches for the pod template of one replicated job. They cannot change resources."""
    for override in spec.get_all("podTemplateOverrides"):
        if any(target.value.get("name") == job_name for target in override.get_all("targetJobs")):
            yield override
    for patch in spec.get_all("runtimePatches"):
        for job in patch.get("trainingRuntimeSpec").get("template").get("spec").get_all("replicatedJobs"):
            if job.value.get("name") == job_name:
                yield job.get("template").get("spec").get("template")


def _merge_resources(base: Level, override: Level) -> dict[str, Any]:
    merged = {**base.value, **override.value}
    for listed in ("requests", "limits"):
        if base.get(listed).value and override.get(listed).value:
            merged[listed] = {**base.get(listed).value, **override.get(listed).value}
    return merged


def _build_spark_pod(spec: Level, role: str) -> EmbeddedPod:
    """Return the pod of the driver or an executor. Spark sets the resources of the template's first container."""
    settings, conf = spec.get(role), spec.get("sparkConf").value
    template, own = settings.get("template"), settings.value
    cores = own.get("cores") or conf.get(f"spark.{role}.cores") or 1
    memory = f"{_find_spark_memory_mib(spec, role)}Mi"
    requests = {"cpu": own.get("coreRequest") or conf.get(f"spark.kubernetes.{role}.request.cores") or cores}
    requests["memory"] = memory
    limits: dict[str, Any] = {"memory": memory}
    if core_limit := own.get("coreLimit") or conf.get(f"spark.kubernetes.{role}.limit.cores"):
        limits["cpu"] = core_limit
    if "memoryLimit" in own:
        limits["memory"] = f"{_parse_spark_mib(own['memoryLimit'], settings.get('memoryLimit').path)}Mi"
    if isinstance(gpu := settings.get("gpu").value.get("name"), str):
        limits[gpu] = settings.get("gpu").value.get("quantity")
    main = {"name": f"spark-kubernetes-{role}", "resources": {"requests": requests, "limits": limits}}
    containers = [each.value for each in template.get("spec").get_all("containers")]
    is_named = any(each.get("name") == main["name"] for each in containers)
    others = [each for each in containers if each.get("name") != main["name"]] if is_named else containers[1:]
    inits = [*template.get("spec").get_all("initContainers"), *settings.get_all("initContainers")]
    pod_spec = {
        **template.get("spec").value,
        "containers": [main, *others, *(each.value for each in settings.get_all("sidecars"))],
        "initContainers": [each.value for each in inits],
        "nodeSelector": {**holder.get("nodeSelector").value for holder in (spec, template.get("spec"), settings)},
        **{key: own[key] for key in ("schedulerName", "tolerations", "affinity") if key in own},
    }
    metadata = {
        key: {**template.get("metadata").get(key).value, **settings.get(key).value} for key in ("labels", "annotations")
    }
    origins = {"spec": settings.path, "metadata": settings.path, "spec.containers[0].resources": settings.path}
    for field, source in (("requests[cpu]", "cores"), ("limits[cpu]", "coreLimit"), ("requests[memory]", "memory")):
        origins[f"spec.containers[0].resources.{field}"] = settings.get(source).path
    origins["spec.containers[0].resources.limits[memory]"] = settings.get("memoryLimit").path
    note = f"Spark requests {memory} of memory with its overhead; only coreLimit sets a CPU limit"
    replicas = _count_executors(spec) if role == "executor" else (1, "")
    return EmbeddedPod(settings, {"metadata": metadata, "spec": pod_spec}, origins, (note,), replicas)


def _find_spark_memory_mib(spec: Level, role: str) -> int:
    settings, conf = spec.get(role), spec.get("sparkConf").value
    heap = settings.value.get("memory") or conf.get(f"spark.{role}.memory") or "1g"
    heap_mib = _parse_spark_mib(heap, settings.get("memory").path)
    if overhead := settings.value.get("memoryOverhead") or conf.get(f"spark.{role}.memoryOverhead"):
        return heap_mib + _parse_spark_mib(overhead, settings.get("memoryOverhead").path)
    factor = spec.value.get("memoryOverheadFactor") or (0.4 if spec.value.get("type") in ("Python", "R") else 0.1)
    try:
        return heap_mib + max(int(heap_mib * float(factor)), _MIN_SPARK_OVERHEAD_MIB)
    except (ValueError, TypeError, OverflowError) as error:
        raise FieldError(spec.get("memoryOverheadFactor").path, 'must be a number, such as "0.1"') from error


def _parse_spark_mib(value: object, path: str) -> int:
    if (match := _SPARK_MEMORY.fullmatch(str(value).lower())) is None:
        raise FieldError(path, "must be an amount such as 512m or 4g")
    return int(match[1]) * _SPARK_UNITS_KIB[match[2] or "m"] >> 10


def _count_executors(spec: Level) -> tuple[int, str]:
    counts = [decode_count(spec.get("executor"), "instances")]
    if (dynamic := spec.get("dynamicAllocation")).value.get("enabled"):
        counts += [decode_count(dynamic, key) for key in ("initialExecutors", "minExecutors")]
    configured = str(spec.get("sparkConf").value.get("spark.executor.instances"))
    if counts[0] is None and re.fullmatch(r"[0-9]{1,9}", configured):
        counts.append((int(configured), f"{spec.path}.sparkConf[spark.executor.instances]"))
    return max(filter(None, counts), default=(1, ""))


def _build_flink_pod(spec: Level, role: Level) -> Found:
    """Return the pod of a job manager or a task manager. An unset limit is the request times a factor, by default 1."""
    source = role.get("resources" if has_resources(role) else "resource")  # the older field has a JVM's units
    if not source.value:
        return UnknownPods(
            role.path,
            "has no resources, so Flink's configuration sets them",
            requests_resources=has_amounts(role.value),
        )
    limits = dict(source.get("limits").value)
    requests = {**limits, **source.get("requests").value}
    if source.name == "resource":
        requests = {"cpu": source.value.get("cpu") or 1, "memory": source.value.get("memory")}
        if size := re.fullmatch(r"([0-9.]+) ?([KMGT])B?", str(requests["memory"]).upper()):
            requests["memory"] = f"{size[1]}{size[2]}i"
    for name, request in decode_resources(Field(requests, source.path)).items():
        factor = _read_flink_number(spec, f"kubernetes.{role.name.lower()}.{name}.limit-factor")
        limits.setdefault(name, str(Quantity.of(request.number * factor, request.format)))
    pod_spec: dict[str, Any] = {}
    metadata: dict[str, dict[str, Any]] = {"labels": {}, "annotations": {}}
    containers: dict[str, Mapping[str, Any]] = {_FLINK_MAIN: {}}
    for template in spec.get("podTemplate"), role.get("podTemplate"):
        pod_spec |= template.get("spec").value
        for key, entries in metadata.items():
            entries.update(template.get("metadata").get(key).value)
        for container in template.get("spec").get_all("containers"):
            name = str(container.value.get("name"))
            containers[name] = {**containers.get(name, {}), **container.value}
    containers[_FLINK_MAIN] = {"name": _FLINK_MAIN, "resources": {"requests": requests, "limits": limits}}
    pod_spec["containers"] = list(containers.values())
    replicas = decode_count(role, "replicas")
    if replicas is None and role.name == "taskManager" and (tasks := decode_count(spec.get("job"), "parallelism")):
        slots = _read_flink_number(spec, "taskmanager.numberOfTaskSlots")
        replicas = ceil(tasks[0] / slots), f"{tasks[1]} divided by the task slots"
    template = (role if role.get("podTemplate").value else spec).get("podTemplate")
    origins = {key: template.get(key).path for key in ("metadata", "spec")}
    origins["spec.containers[0].resources"] = source.path
    note = "Flink sets a missing limit to the request times its limit-factor, by default 1"
    return EmbeddedPod(role, {"metadata": metadata, "spec": pod_spec}, origins, (note,), replicas)


def _read_flink_number(spec: Level, key: str) -> Fraction:
    """Return a setting of Flink, whose key may be dotted or nested. Its default and its minimum are 1."""
    level = spec.get("flinkConfiguration")
    while key not in level.value and "." in key:
        section, _, key = key.partition(".")
        level = level.get(section)
    return max(decode_resources(Field({key: level.value.get(key) or 1}, level.path))[key].number, Fraction(1))


def _build_kserve_pods(root: Level) -> Iterator[Found]:
    """Yield the pod of each component of an InferenceService. Its main container is a field named after the model server."""
    components = [root.get("spec").get(name) for name in ("predictor", "transformer", "explainer")]
    for component in (*components, components[0].get("workerSpec")):
        if not component.value:
            continue
        servers = (child for child in component.list_children() if not child.name.lower().endswith("containers"))
        main = next((child for child in servers if child.name != "workerSpec" and child.get("resources").value), None)
        if main is None and not component.value.get("containers"):
            yield UnknownPods(
                component.path,
                "has no resources, so the serving runtime and KServe's defaults set them",
                "set the resources of its container",
                has_amounts(component.value),
            )
            continue
        found = decode_settings(component, main)
        # KServe copies the object's labels and annotations to its pods
        metadata = {
            key: {**root.get("metadata").get(key).value, **component.get(key).value}
            for key in ("labels", "annotations")
        }
        origins = dict(found.origins)
        for key in metadata:
            origins[f"metadata.{key}"] = component.get(key).path
            for inherited in root.get("metadata").get(key).value.keys() - component.get(key).value.keys():
                origins[f"metadata.{key}[{inherited}]"] = f"{root.get('metadata').get(key).path}[{inherited}]"
        yield replace(found, pod={**found.pod, "metadata": metadata}, origins=origins)
