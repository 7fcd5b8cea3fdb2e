"""The pod model: containers, resources, QoS inputs, and the status fields that pinfold uses.

Resource lists are aggregated by the rules of KEP-753. A resource that is absent from a list differs from zero. Sums
and maxima include every resource that is in any of the lists.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import NamedTuple

from pinfold.model.quantity import Quantity, QuantityError

type ResourceList = Mapping[str, Quantity]  # resource name ("cpu", "memory", "hugepages-2Mi", ...) -> amount

# The annotations by which a pod requests isolated CPUs. Both accept a "/" suffix that selects a container.
PREFER_ISOLATED = "prefer-isolated-cpus.resource-policy.nri.io"
LOAD_BALANCING = "cpu-load-balancing.crio.io"
# The annotations of CPU preferences (`pinfold.policies.pods.cpu_preferences`).
CPU_PREFERENCES = "pinfold.dev/cpu-preferences"
HIDE_HYPERTHREADS = "hide-hyperthreads.resource-policy.nri.io"
PREDICTED_PLACEMENT = "kai.scheduler/numa-placement-predicted"  # KAI-Scheduler writes it before it binds the pod
# The prefixes of all annotations that affect which CPUs a pod gets. One omits its last letter, to find that misspelling.
PLACEMENT_ANNOTATIONS = (PREFER_ISOLATED, LOAD_BALANCING, PREDICTED_PLACEMENT, CPU_PREFERENCES[:-1], HIDE_HYPERTHREADS)


class PodClaim(NamedTuple):
    """A resource claim of a pod, as queues count it."""

    key: str  # "KIND/NAMESPACE/NAME"
    template: str  # the key of its template; "" if the pod names the claim, and so can share it with other pods
    gpus: int | None = None  # None if both objects are unknown
    is_plain: bool = False  # it asks for nothing but a number of GPUs


class QOSClass(StrEnum):
    """Kubernetes' quality-of-service classes (core/v1 PodQOSClass)."""

    GUARANTEED = "Guaranteed"
    BURSTABLE = "Burstable"
    BEST_EFFORT = "BestEffort"


class ContainerKind(StrEnum):
    """The kind of a container: init, sidecar or app.

    SIDECAR is a restartable init container: an init container with restartPolicy Always (KEP-753).
    """

    INIT = "init"
    SIDECAR = "sidecar"
    APP = "app"


class ContainerState(StrEnum):
    """A container's state (core/v1 ContainerState). UNKNOWN means that no state is set; Kubernetes treats this as waiting."""

    UNKNOWN = ""
    WAITING = "waiting"
    RUNNING = "running"
    TERMINATED = "terminated"


class StatusList(StrEnum):
    """The status list that a container appears in: app, init or ephemeral container statuses."""

    APP = "containerStatuses"
    INIT = "initContainerStatuses"
    EPHEMERAL = "ephemeralContainerStatuses"


@dataclass(frozen=True, slots=True)
class ResourceRequirements:
    """A container's or pod's requests and limits (core/v1 ResourceRequirements).

    No defaults are applied here. `pinfold.pods.formats.manifests` sets missing requests to the limits.
    """

    requests: ResourceList = frozendict()
    limits: ResourceList = frozendict()


@dataclass(frozen=True, slots=True)
class Container:
    """One container of a pod's spec."""

    name: str
    kind: ContainerKind = ContainerKind.APP
    resources: ResourceRequirements = field(default_factory=ResourceRequirements)


@dataclass(frozen=True, slots=True)
class ContainerStatus:
    """The resources and lifecycle state in a container's status. None means that the field is not set."""

    name: str
    allocated_resources: ResourceList | None = None
    resources: ResourceRequirements | None = None
    state: ContainerState = ContainerState.UNKNOWN
    started: bool | None = None
    ready: bool = False
    restart_count: int = 0
    container_id: str = ""  # with the runtime prefix ("containerd://...")
    exit_code: int | None = None  # of a terminated container
    listed: StatusList = StatusList.APP


@dataclass(frozen=True, slots=True)
class PodCondition:
    """The fields of a core/v1 PodCondition that are needed for in-place resize."""

    type: str
    status: str = ""
    reason: str = ""
    message: str = ""
    observed_generation: int = 0  # the spec generation that the condition refers to; 0 if not set


@dataclass(frozen=True, slots=True)
class PodStatusResources:
    """The `.status.resources` of a pod.

    limits: None if the status does not report limits; empty if the pod has no limits.
    """

    requests: ResourceList = frozendict()
    limits: ResourceList | None = None


@dataclass(frozen=True, slots=True)
class PodStatus:
    """The fields of core/v1 PodStatus that pinfold's policies use."""

    phase: str = ""
    qos_class: str = ""
    conditions: tuple[PodCondition, ...] = ()
    # app containers first, then init and ephemeral containers, each group in status order
    container_statuses: tuple[ContainerStatus, ...] = ()
    allocated_resources: ResourceList | None = None
    resources: PodStatusResources | None = None
    # reason, message: set if the pod was rejected or evicted
    reason: str = ""
    message: str = ""
    observed_generation: int = 0  # the latest spec generation that the kubelet has seen; 0 if not set


@dataclass(frozen=True, slots=True)
class NodeRequirement:
    """A node affinity requirement on one label. The operator is In, NotIn, Exists, DoesNotExist, Gt or Lt."""

    key: str
    operator: str
    values: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Taint:
    """A node taint, which repels pods that do not tolerate it."""

    key: str
    value: str = ""
    effect: str = ""


@dataclass(frozen=True, slots=True)
class Toleration:
    """A pod's toleration. An empty key matches every taint key, and an empty effect matches every effect."""

    key: str = ""
    operator: str = ""  # empty means Equal
    value: str = ""
    effect: str = ""


@dataclass(frozen=True, slots=True)
class AgentFacts:
    """What the agent has decided or found out about a pod. No manifest and no annotation can set these fields."""

    granted_preferences: str = ""  # the CPU preferences with which it got its exclusive CPUs, as a comma-separated list
    device_numa_node: int | None = None  # the NUMA node of the device in its preference `near=`
    device_numa_error: str = ""  # why that node is unknown
    has_claimed_cpu: bool = False  # the kubelet adds CPU time from resource claims to the limits in its spec (KEP-5517)


NO_FACTS = AgentFacts()


@dataclass(frozen=True, slots=True)
class Pod:
    """The fields of a core/v1 Pod that pinfold uses, and the agent's own facts about it."""

    uid: str  # "" if the manifest has none; the agent then generates one
    name: str
    namespace: str = "default"
    containers: tuple[Container, ...] = ()  # init and restartable init containers first, each group in spec order
    # Pod-level resources (`.spec.resources`, KEP-2837). None if the field is absent, which differs from an empty one.
    resources: ResourceRequirements | None = None
    overhead: ResourceList = frozendict()  # `.spec.overhead`
    priority: int | None = None
    labels: Mapping[str, str] = frozendict()
    annotations: Mapping[str, str] = frozendict()
    status: PodStatus = field(default_factory=PodStatus)
    # Ephemeral containers have no resources, so only their names are stored. Timestamps are RFC 3339, or "" if absent.
    ephemeral_containers: tuple[str, ...] = ()
    priority_class_name: str = ""
    node_name: str = ""
    scheduler_name: str = ""
    restart_policy: str = ""
    creation_timestamp: str = ""
    deletion_timestamp: str = ""
    generation: int = 0  # metadata.generation; 0 if not set
    scheduling_gates: tuple[str, ...] = ()  # gate names; a pod with any gate is not scheduled
    node_selector: Mapping[str, str] = frozendict()
    # Set only by `pinfold.parts.queues.formats.queue_pods`. A node must match all requirements of at least one affinity term.
    node_affinity: tuple[tuple[NodeRequirement, ...], ...] = ()
    tolerations: tuple[Toleration, ...] = ()
    unchecked_constraints: tuple[str, ...] = ()  # values of `pinfold.parts.queues.values.UncheckedConstraint`
    claims: tuple[PodClaim, ...] = ()
    facts: AgentFacts = NO_FACTS

    @property
    def claimed_gpus(self) -> int:
        """The GPUs of the known resource claims."""
        return sum(claim.gpus or 0 for claim in self.claims) if self.claims else 0

    @property
    def has_unknown_claims(self) -> bool:
        """Whether the pod has not finished, and may have more GPUs than `claimed_gpus`."""
        return self.status.phase in ("Pending", "Running") and any(claim.gpus is None for claim in self.claims)

    @property
    def namespaced_name(self) -> str:
        """The pod's "namespace/name", as Kubernetes prints it (types.NamespacedName)."""
        return f"{self.namespace}/{self.name}"

    def spec_paths(self) -> Iterator[tuple[str, Container]]:
        """Yield each container with its field path, such as "spec.initContainers[0]"."""
        indexes = {"initContainers": 0, "containers": 0}
        for container in self.containers:
            listed = "containers" if container.kind is ContainerKind.APP else "initContainers"
            yield f"spec.{listed}[{indexes[listed]}]", container
            indexes[listed] += 1

    @property
    def placement_annotations(self) -> dict[str, str]:
        """The annotations that affect which CPUs the pod is allocated."""
        return {key: text for key, text in self.annotations.items() if key.startswith(PLACEMENT_ANNOTATIONS)}

    @property
    def as_asked(self) -> Pod:
        """A copy of the pod with only the fields that affect its allocation.

        Labels, timestamps, the node name and most of the status are removed.
        """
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
            facts=replace(self.facts, has_claimed_cpu=False) if self.facts.has_claimed_cpu else self.facts,
        )

    @property
    def terminating(self) -> bool:
        """Whether the pod is being deleted. Such a pod keeps its allocation, because its containers may still be running."""
        return bool(self.deletion_timestamp)

    @property
    def terminal(self) -> bool:
        """Whether the pod's phase is Succeeded or Failed, so that it will not run again."""
        return self.status.phase in ("Succeeded", "Failed")


CPU = "cpu"
MEMORY = "memory"
HUGEPAGES_PREFIX = "hugepages-"


def is_hugepages(name: str) -> bool:
    """Return whether a resource is huge pages of any size, such as "hugepages-2Mi"."""
    return name.startswith(HUGEPAGES_PREFIX)


def page_bytes(name: str) -> int:
    """Return the page size in bytes of a hugepages resource such as "hugepages-2Mi", or 0 for any other resource."""
    try:
        return Quantity.parse(name.removeprefix(HUGEPAGES_PREFIX)).value() if is_hugepages(name) else 0
    except QuantityError:
        return 0


def is_memory(name: str) -> bool:
    """Return whether the memory manager allocates this resource: memory or huge pages."""
    return name == MEMORY or is_hugepages(name)


def is_pod_level_resource(name: str) -> bool:
    """Return whether `.spec.resources` supports this resource: cpu, memory or hugepages (KEP-2837)."""
    return name == CPU or is_memory(name)


def add(*lists: ResourceList) -> dict[str, Quantity]:
    """Return the sum of the resource lists, per resource."""
    total: dict[str, Quantity] = {}
    for each in lists:
        for name, amount in each.items():
            total[name] = total[name] + amount if name in total else amount
    return total


def maximum(*lists: ResourceList) -> dict[str, Quantity]:
    """Return the maximum of the resource lists, per resource."""
    largest: dict[str, Quantity] = {}
    for each in lists:
        for name, amount in each.items():
            if name not in largest or amount > largest[name]:
                largest[name] = amount
    return largest


def aggregate(containers: Iterable[tuple[ContainerKind, ResourceList]]) -> dict[str, Quantity]:
    """Return the peak resources that a pod's containers need at any one time.

    Either all app containers and sidecars run together, or an init container runs with the sidecars started before it.
    Source: KEP-753, "Resources calculation for scheduling and pod admission".

    containers: the kind and resources of each container, with init containers in start order.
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
    # Add apps before sidecars, as upstream does: the first operand determines the suffix format of the sum.
    return maximum(add(apps, sidecars), starting)


def most_at_once(amounts: Iterable[tuple[ContainerKind, int]]) -> int:
    """Return the peak amount of one resource that a pod's containers use at the same time.

    amounts: the kind and the amount of each container, in start order.
    """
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
