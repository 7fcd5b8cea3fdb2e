"""Finds the pods that a custom resource describes. The search goes by structure, so it needs no list of kinds.

| shape | example |
| --- | --- |
| a pod template, or an embedded Pod | a RayCluster's `headGroupSpec.template` |
| a bare pod spec | a PodCliqueSet's `cliques[].spec.podSpec` |
| `containers` or `resources` among other settings | an InferenceService's `predictor`, a Prometheus's `spec` |

`pinfold.pods.formats.workloads.operator_pods` builds the pods of the few kinds that describe them in another way.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pinfold.model.text.spelling import is_similar
from pinfold.pods.lint.fields import POD_SPEC_FIELDS

# Their objects describe or select pods, but create none.
_GROUPS_WITHOUT_PODS = (
    *("apiextensions.k8s.io", "admissionregistration.k8s.io", "autoscaling.k8s.io", "metrics.k8s.io"),
    *("kyverno.io", "gatekeeper.sh", "crossplane.io"),
    *("cnrm.cloud.google.com", "services.k8s.aws", "upbound.io"),  # their jobs and containers run in a cloud service
)
_MAX_DEPTH = 60  # as in a manifest; queue objects in JSON can be nested more deeply
_CONTAINER_MARKS = frozenset({"name", "image", "resources", "command", "args", "env"})
_POD_SPEC_MARKS = frozenset(
    {"initContainers", "restartPolicy", "nodeSelector", "tolerations", "affinity", "volumes", "schedulerName"}
)
# The fields of a pod spec that matter here. A controller's setting of the same name can have another type.
_SETTINGS: Mapping[str, type | tuple[type, ...]] = frozendict(
    {
        **dict.fromkeys(("containers", "initContainers", "tolerations", "topologySpreadConstraints", "volumes"), list),
        **dict.fromkeys(("nodeSelector", "affinity"), dict),
        **dict.fromkeys(("schedulerName", "priorityClassName", "runtimeClassName"), str),
    }
)
_RUNNING_MARKS = frozenset({"replicas", "instances", "command", "args", "script", "source"})  # beside an `image`
_RESOURCE_NAME = re.compile(r"cpus?|cores|memory|hugepages-.+|(.+/)?gpus?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Level:
    """A map in an object, with the maps that contain it."""

    value: Mapping[str, Any]
    parent: Level | None = None
    keys: tuple[str, ...] = ()  # from the object, with list indexes
    path: str = ""
    name: str = ""  # of the field that has the map, or the list that has it

    def get(self, key: str) -> Level:
        """Return the map in a field. It is empty if the field is absent or has another type."""
        value = self.value.get(key)
        path = f"{self.path}.{key[:80]}" if self.path else key[:80]
        return Level(value if isinstance(value, Mapping) else {}, self, (*self.keys, key), path, key)

    def get_all(self, key: str) -> Iterator[Level]:
        """Yield the map in a field, or each map of the list in that field."""
        value = self.value.get(key) if len(self.keys) < _MAX_DEPTH else None
        if isinstance(value, Mapping):
            yield self.get(key)
        elif isinstance(value, list):
            yield from self._get_elements(value, self.get(key))

    def _get_elements(self, elements: Sequence[object], listed: Level) -> Iterator[Level]:
        for index, element in enumerate(elements if len(listed.keys) < _MAX_DEPTH else ()):
            value = element if isinstance(element, Mapping) else {}
            level = Level(value, self, (*listed.keys, str(index)), f"{listed.path}[{index}]", listed.name)
            if isinstance(element, list):
                yield from self._get_elements(element, level)
            elif value:
                yield level

    def list_children(self) -> Iterator[Level]:
        """Yield the maps in the fields that can describe pods."""
        for key in self.value:
            if key not in ("metadata", "status"):
                yield from self.get_all(key)

    def list_ancestors(self) -> list[Level]:
        """Return the levels from the outermost object down to this one."""
        return [*(self.parent.list_ancestors() if self.parent else ()), self]

    @property
    def is_object(self) -> bool:
        """Whether this is the outermost object, or a complete object in it, as in an AppWrapper."""
        return self.parent is None or (isinstance(self.value.get("kind"), str) and "apiVersion" in self.value)

    @property
    def owner(self) -> Level:
        """The nearest object that contains this level."""
        return self if self.is_object or self.parent is None else self.parent.owner

    @property
    def kind(self) -> str:
        return str(self.owner.value.get("kind"))

    @property
    def group(self) -> str:
        return str(self.owner.value.get("apiVersion")).rpartition("/")[0]


@dataclass(frozen=True, slots=True)
class EmbeddedPod:
    """A pod that an object describes."""

    level: Level  # where it is described
    pod: Mapping[str, Any]  # in the form of a pod template
    # the fields that are not at their usual place below `level`: their path in the pod -> their path in the object
    origins: Mapping[str, str] = frozendict()
    notes: tuple[str, ...] = ()  # what was assumed
    replicas: tuple[int, str] | None = None  # the count with its source, unless it follows from the levels above


@dataclass(frozen=True, slots=True)
class UnknownPods:
    """Pods that an object creates, but does not describe well enough to check them."""

    path: str
    why: str
    hint: str = "pass a pod that the controller has created instead"
    requests_resources: bool = False  # whether the object has amounts for them, which then remain unchecked
    is_guess: bool = False  # only a setting's name suggests that there are such pods


def may_create_pods(root: Level) -> bool:
    """Return whether an object is worth a search: it has a `spec`, or `objects` as an OpenShift Template does."""
    has_content = "spec" in root.value or "objects" in root.value
    return has_content and "kind" in root.value and not root.group.endswith(_GROUPS_WITHOUT_PODS)


def decode_template_at(level: Level) -> EmbeddedPod | None:
    """Return the pod that this level is the template or the spec of."""
    spec = level.get("spec").value
    if level.kind == "Pod" if level.is_object else _has_template_name(level):
        template = {key: value for key, value in level.value.items() if key not in ("apiVersion", "kind")}
        if spec.get("containers"):
            return EmbeddedPod(level, template)
    elif not level.is_object and has_containers(spec) and spec.keys() <= POD_SPEC_FIELDS:
        return EmbeddedPod(level, {key: level.value.get(key) for key in ("metadata", "spec")})
    if _has_pod_spec_name(level) and level.value.get("containers"):
        metadata, origins = _find_metadata(level)
        return EmbeddedPod(level, {"metadata": metadata, "spec": level.value}, {"spec": level.path, **origins})
    return None


def _has_template_name(level: Level) -> bool:
    return level.name.lower().endswith(("template", "templatespec"))


def _has_pod_spec_name(level: Level) -> bool:
    return level.name.lower().endswith("podspec")


def has_containers(value: Mapping[str, Any]) -> bool:
    """Return whether a map has a list of containers, as opposed to one of their names or of rules for them."""
    containers = value.get("containers")
    return isinstance(containers, list) and any(
        isinstance(container, Mapping) and _CONTAINER_MARKS & container.keys() for container in containers
    )


def decode_settings(level: Level, main: Level | None = None) -> EmbeddedPod:
    """Return the pod for a level that has some fields of a pod spec among its controller's settings.

    main: the level that has the `resources` of the main container; by default this one, if it has any.
    """
    spec: dict[str, Any] = {
        key: value for key, value in level.value.items() if isinstance(value, _SETTINGS.get(key, ()))
    }
    metadata, origins = _find_metadata(level)
    origins["spec"] = level.path
    notes = ["this is not a pod template, so the controller can add containers and default resources"]
    if main is None and has_resources(level):
        main = level
    if main is not None:
        others = spec["containers"] if has_containers(spec) else []
        spec["containers"] = [*others, {"resources": main.value.get("resources")}]
        origins[f"spec.containers[{len(others)}]"] = main.path
        notes.append(f"{main.path}.resources is taken as the resources of one container")
    return EmbeddedPod(level, {"metadata": metadata, "spec": spec}, origins, tuple(notes))


def has_resources(level: Level) -> bool:
    """Return whether a level has the `resources` of a container, as opposed to those of a volume or a queue."""
    return _has_requirements(level.get("resources"))


def _has_requirements(resources: Level) -> bool:
    return any({"cpu", "memory"} & resources.get(listed).value.keys() for listed in ("requests", "limits"))


def has_amounts(value: Mapping[str, Any]) -> bool:
    """Return whether a map has an amount of CPUs, memory or GPUs at any depth."""
    levels = [Level(value)]
    while levels:
        level = levels.pop()
        for key, amount in level.value.items():
            if _RESOURCE_NAME.fullmatch(key) and not isinstance(amount, Mapping | bool | None):
                return True
        levels.extend(level.list_children())
    return False


def _find_metadata(level: Level) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the labels and annotations for a pod without a template, from the nearest level that has any, and their paths."""
    nearest = [each for each in level.list_ancestors()[:-4:-1] if each.owner is level.owner and not each.is_object]
    metadata, origins = {}, {}
    for name in ("labels", "annotations"):
        candidates = []
        for holder in nearest:
            candidates += [holder.get(key).get(name) for key in ("podMetadata", "extraPodMetadata", "metadata")]
            candidates += [holder.get(f"pod{name.title()}"), holder.get(name)]
        if found := next((candidate for candidate in candidates if candidate.value), None):
            metadata[name], origins[f"metadata.{name}"] = found.value, found.path
    return metadata, origins


def find_incomplete_template(level: Level) -> UnknownPods | None:
    """Return why a level that should be a pod spec is none."""
    is_in_template = level.name == "spec" and level.parent is not None and _has_template_name(level.parent)
    if not is_in_template and not _has_pod_spec_name(level):
        return None
    for key, value in level.value.items():
        if key != "containers" and isinstance(value, list) and is_similar(key, "containers"):
            return UnknownPods(
                level.get(key).path, "unknown field", "did you mean containers?", has_amounts(level.value)
            )
    if "containers" in level.value or _POD_SPEC_MARKS & level.value.keys():
        why = "has no containers, so the controller chooses them and their resources"
        return UnknownPods(level.path, why, requests_resources=has_amounts(level.value))
    return None


def find_other_pods(level: Level) -> UnknownPods | None:
    """Return why the pods of a level that names an image to run, or has a manifest as text, are unknown."""
    if isinstance(level.value.get("image"), str) and _RUNNING_MARKS & level.value.keys():
        why = "has neither a pod template nor resources, so the controller chooses them"
        return UnknownPods(level.path, why, requests_resources=has_amounts(level.value))
    if isinstance(text := level.value.get("manifest"), str) and "containers" in text:
        return UnknownPods(level.get("manifest").path, "is text", "pass that manifest separately", "resources" in text)
    return None


def find_other_resources(level: Level) -> UnknownPods | None:
    """Return a warning for resources outside a workload, such as a CephCluster's `resources.osd`, or `brokerResources`.

    They do not change the exit status, because no edit of the file would let pinfold check them.
    """
    for child in level.list_children():
        holder = level if level.name == "resources" else child
        is_flat = (
            holder.name == "resources"
            and not {level.name, child.name} & {"requests", "limits"}
            and isinstance(child.value.get("cpu"), str | int | float)
        )
        if is_flat or (child.name != "resources" and "resource" in holder.name.lower() and _has_requirements(child)):
            return UnknownPods(
                holder.path, "only the controller knows the pods that get these resources", is_guess=True
            )
    return None
