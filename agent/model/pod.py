"""A pod as the node sees it: containers, resources, QoS inputs, the parts of its status that decisions need.

Resource lists add up by the rules of KEP-753. A resource that a list does not name is absent, which is not zero: sums and
maxima name what any of the lists names.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum

from agent.model.quantity import Quantity, QuantityError

ResourceList = Mapping[str, Quantity]  # resource name ("cpu", "memory", "hugepages-2Mi", ...) -> amount

# The annotations by which a pod requests isolated CPUs; both may continue with "/" and a container.
PREFER_ISOLATED = "prefer-isolated-cpus.resource-policy.nri.io"
LOAD_BALANCING = "cpu-load-balancing.crio.io"


class QOSClass(StrEnum):
    """Kubernetes' quality-of-service classes (core/v1 PodQOSClass)."""

    GUARANTEED = "Guaranteed"
    BURSTABLE = "Burstable"
    BEST_EFFORT = "BestEffort"


class ContainerKind(StrEnum):
    """How long a container runs: to completion before the rest, beside the rest, or as the rest.

    SIDECAR is a restartable init container: an init container with restartPolicy Always (KEP-753).
    """

    INIT = "init"
    SIDECAR = "sidecar"
    APP = "app"


class ContainerState(StrEnum):
    """The member of core/v1 ContainerState that is set; UNKNOWN where none is, which Kubernetes reads as waiting."""

    UNKNOWN = ""
    WAITING = "waiting"
    RUNNING = "running"
    TERMINATED = "terminated"


class StatusList(StrEnum):
    """The list of a pod's status that a container's status stands in."""

    APP = "containerStatuses"
    INIT = "initContainerStatuses"
    EPHEMERAL = "ephemeralContainerStatuses"


@dataclass(frozen=True, slots=True)
class ResourceRequirements:
    """core/v1 ResourceRequirements. As written: `agent.formats.manifests` makes a limit without a request the request too."""

    requests: ResourceList = field(default_factory=dict)
    limits: ResourceList = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Container:
    """One container of a pod's spec."""

    name: str
    kind: ContainerKind = ContainerKind.APP
    resources: ResourceRequirements = field(default_factory=ResourceRequirements)


@dataclass(frozen=True, slots=True)
class ContainerStatus:
    """What a container's status says of its size and its life. None: the status does not carry the field."""

    name: str
    allocated_resources: ResourceList | None = None
    resources: ResourceRequirements | None = None
    state: ContainerState = ContainerState.UNKNOWN
    started: bool | None = None
    ready: bool = False
    restart_count: int = 0
    container_id: str = ""  # as in the status, with the runtime in front ("containerd://...")
    exit_code: int | None = None  # of a terminated container
    listed: StatusList = StatusList.APP


@dataclass(frozen=True, slots=True)
class PodCondition:
    """A core/v1 PodCondition, as far as resize needs it."""

    type: str
    status: str = ""
    reason: str = ""
    message: str = ""
    observed_generation: int = 0  # of the pod's spec that the condition is about; 0 where it does not say


@dataclass(frozen=True, slots=True)
class PodStatusResources:
    """`.status.resources` of a pod. limits None: not reported, which is not the same as none (see `policy.pod_resources`)."""

    requests: ResourceList = field(default_factory=dict)
    limits: ResourceList | None = None


@dataclass(frozen=True, slots=True)
class PodStatus:
    """The parts of core/v1 PodStatus that decisions read."""

    phase: str = ""
    qos_class: str = ""
    conditions: tuple[PodCondition, ...] = ()
    # app containers first, then init and ephemeral ones, each group in the status' order
    container_statuses: tuple[ContainerStatus, ...] = ()
    allocated_resources: ResourceList | None = None
    resources: PodStatusResources | None = None
    # reason, message: of the pod as a whole, set where it was refused or evicted
    reason: str = ""
    message: str = ""


@dataclass(frozen=True, slots=True)
class NodeRequirement:
    """A node label that a pod's node affinity asks for: In, NotIn, Exists, DoesNotExist, Gt or Lt these values."""

    key: str
    operator: str
    values: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Taint:
    """What keeps pods from a node that do not tolerate it."""

    key: str
    value: str = ""
    effect: str = ""


@dataclass(frozen=True, slots=True)
class Toleration:
    """Taints that a pod puts up with. An empty key or effect is any."""

    key: str = ""
    operator: str = ""  # Equal where empty
    value: str = ""
    effect: str = ""


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod."""

    uid: str  # "" where a manifest gives none (the agent then gives one)
    name: str
    namespace: str = "default"
    containers: tuple[Container, ...] = ()  # init and restartable init containers first, each group in spec order
    # pod-level resources (`.spec.resources`, KEP-2837); None where the spec has no such object, which is not the same
    # as an empty one
    resources: ResourceRequirements | None = None
    overhead: ResourceList = field(default_factory=dict)  # `.spec.overhead`
    priority: int | None = None
    labels: Mapping[str, str] = field(default_factory=dict)
    annotations: Mapping[str, str] = field(default_factory=dict)
    status: PodStatus = field(default_factory=PodStatus)
    # names only, they have no resources. Timestamps: RFC 3339 as given, "" where absent.
    ephemeral_containers: tuple[str, ...] = ()
    priority_class_name: str = ""
    node_name: str = ""
    scheduler_name: str = ""
    restart_policy: str = ""
    creation_timestamp: str = ""
    deletion_timestamp: str = ""
    generation: int = 0  # of the spec, as the API server counts; 0 where it does not
    scheduling_gates: tuple[str, ...] = ()  # names; a pod with one is not scheduled
    node_selector: Mapping[str, str] = field(default_factory=dict)
    # Of pods that queues know (`agent.formats.queue_pods`), else empty. One term of the affinity must hold as a whole.
    node_affinity: tuple[tuple[NodeRequirement, ...], ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    unchecked_constraints: tuple[str, ...] = ()  # values of `agent.model.queue.Constraint`

    @property
    def namespaced_name(self) -> str:
        """ "namespace/name", as Kubernetes prints it (types.NamespacedName)."""
        return f"{self.namespace}/{self.name}"

    def spec_paths(self) -> Iterator[tuple[str, Container]]:
        """The containers, each with its field path: "spec.initContainers[0]"."""
        indexes = {"initContainers": 0, "containers": 0}
        for container in self.containers:
            listed = "containers" if container.kind is ContainerKind.APP else "initContainers"
            yield f"spec.{listed}[{indexes[listed]}]", container
            indexes[listed] += 1

    @property
    def placement_annotations(self) -> dict[str, str]:
        """The annotations that influence which CPUs the pod gets."""
        keys = (PREFER_ISOLATED, LOAD_BALANCING)
        return {key: text for key, text in self.annotations.items() if key.partition("/")[0] in keys}

    @property
    def as_asked(self) -> Pod:
        """The pod without anything that has no influence on its place: labels, times, its node, most of its status."""
        return replace(
            self,
            labels={},
            annotations=self.placement_annotations,
            status=PodStatus(qos_class=self.status.qos_class),
            ephemeral_containers=(),
            node_name="",
            scheduler_name="",
            creation_timestamp="",
            deletion_timestamp="",
            generation=0,
            scheduling_gates=(),
            node_selector={},
            node_affinity=(),
            tolerations=(),
            unchecked_constraints=(),
        )

    @property
    def terminating(self) -> bool:
        """Asked to stop. Its containers may still run, so it keeps what it holds."""
        return bool(self.deletion_timestamp)

    @property
    def terminal(self) -> bool:
        """Phase Succeeded or Failed: it will not run (again)."""
        return self.status.phase in ("Succeeded", "Failed")


CPU = "cpu"
MEMORY = "memory"
HUGEPAGES_PREFIX = "hugepages-"


def is_hugepages(name: str) -> bool:
    """Whether a resource is huge pages of some size: "hugepages-2Mi"."""
    return name.startswith(HUGEPAGES_PREFIX)


def page_bytes(name: str) -> int:
    """The size of one page of a hugepages resource: 2 MiB for "hugepages-2Mi"; 0 for any other resource."""
    try:
        return Quantity.parse(name.removeprefix(HUGEPAGES_PREFIX)).value() if is_hugepages(name) else 0
    except QuantityError:
        return 0


def is_memory(name: str) -> bool:
    """Whether a resource is memory of some kind, which the memory manager places: memory itself, or huge pages."""
    return name == MEMORY or is_hugepages(name)


def is_pod_level_resource(name: str) -> bool:
    """Whether `.spec.resources` can hold this resource: cpu, memory, hugepages (KEP-2837)."""
    return name == CPU or is_memory(name)


def add(*lists: ResourceList) -> dict[str, Quantity]:
    """The sum per resource."""
    total: dict[str, Quantity] = {}
    for each in lists:
        for name, amount in each.items():
            total[name] = total[name] + amount if name in total else amount
    return total


def maximum(*lists: ResourceList) -> dict[str, Quantity]:
    """The largest amount per resource."""
    largest: dict[str, Quantity] = {}
    for each in lists:
        for name, amount in each.items():
            if name not in largest or amount > largest[name]:
                largest[name] = amount
    return largest


def aggregate(containers: Iterable[tuple[ContainerKind, ResourceList]]) -> dict[str, Quantity]:
    """What a pod's containers need at the busiest moment of its life. `containers`: init ones in the order they start.

    Either everything that stays (apps and sidecars) runs together, or an init container runs beside the sidecars before it.
    Source: KEP-753, "Resources calculation for scheduling and pod admission".
    """
    parts = list(containers)
    apps = add(*(resources for kind, resources in parts if kind is ContainerKind.APP))
    sidecars: dict[str, Quantity] = {}
    starting: dict[str, Quantity] = {}
    for kind, resources in parts:
        if kind is ContainerKind.SIDECAR:
            sidecars = add(sidecars, resources)
            starting = maximum(starting, sidecars)
        elif kind is ContainerKind.INIT:
            starting = maximum(starting, add(resources, sidecars))
    if not starting:
        return apps
    # Apps before sidecars, as upstream adds them: where suffixes differ the first one decides how a sum is spelt.
    return maximum(add(apps, sidecars), starting)


def most_at_once(amounts: Iterable[tuple[ContainerKind, int]]) -> int:
    """The most of one amount that containers of these kinds hold at one time, in the order in which they start."""
    most = sidecars = apps = 0
    for kind, amount in amounts:
        match kind:
            case ContainerKind.SIDECAR:
                sidecars += amount
                most = max(most, sidecars)
            case ContainerKind.INIT:
                most = max(most, sidecars + amount)
            case ContainerKind.APP:
                apps += amount
    return max(most, sidecars + apps)
