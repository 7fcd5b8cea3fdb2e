"""Combines a Node, its NodeResourceTopology object and its agent pod into one view that includes the agent's health.

A healthy agent has a recent heartbeat and a ready status. If the agent runs in a pod, the pod must be ready too.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import lru_cache

from pinfold.errors import BadInputError
from pinfold.model.occupancy import ADMISSION, ALLOCATION_DETAILS, STATUS_ANNOTATION
from pinfold.model.quantity import Quantity
from pinfold.model.text.plurals import format_count
from pinfold.occupancy.annotations.pod_state import PodState
from pinfold.occupancy.annotations.status import AgentMode, AgentStatus, decode_agent_status
from pinfold.occupancy.formats.heartbeat import HEARTBEAT, Heartbeat, decode_heartbeat
from pinfold.occupancy.rules.values import Amounts, NodePolicies
from pinfold.pods.formats.pods import JSONObject
from pinfold.reconcile.startup_taint import STARTUP_TAINT
from pinfold.support.display.table import format_age
from pinfold.support.parsing.fields import Field

_POLICY_ATTRIBUTES = ("cpuManagerPolicy", "memoryManagerPolicy", "topologyManagerPolicy", "topologyManagerScope")
ENABLE_STATUS = "set reports.kubernetes.status: true"
FOREIGN_OBJECT = "the NodeResourceTopology object was written by another exporter"
AGENT_LABEL = ("app.kubernetes.io/name", "pinfold")
_SYSTEM_NAMESPACE = "kube-system"


class AgentHealth(StrEnum):
    """The health of a node's agent."""

    READY = "Ready"
    DEGRADED = "Degraded"  # ready, but reporting a problem
    NOT_READY = "NotReady"
    STALE = "Stale"  # the agent's published data may be outdated
    DOWN = "Down"
    UNKNOWN = "Unknown"
    NO_AGENT = "NoAgent"


_TAINT_NOTES = frozendict(
    {
        AgentHealth.READY: "the agent has not noticed the startup taint; if this lasts a minute, check its version and its log",
        AgentHealth.NO_AGENT: "nothing removes the startup taint; compare the node with the agent's nodeSelector and tolerations",
    }
)


@dataclass(frozen=True, slots=True)
class PublishedTopology:
    """The decoded contents of a NodeResourceTopology object."""

    policies: NodePolicies | None = None
    # `free` holds the zone's `available` value
    zones: Mapping[int, Mapping[str, Amounts]] = frozendict()
    status: AgentStatus | None = None
    heartbeat: Heartbeat | None = None
    admission: str = ""  # the raw admission annotation; decoded only where it is needed
    error: str = ""  # why the object cannot be used
    details: str = ""  # the raw annotation with the allocation details


@dataclass(frozen=True, slots=True)
class AgentPod:
    """The name, node and readiness of a pod that runs the pinfold agent."""

    name: str  # NAMESPACE/NAME
    node: str
    not_running: str  # why the pod is not running; "" if it is
    ready: bool


@dataclass(frozen=True, slots=True)
class FleetNode:
    """A node, with the health, published data and pod of its agent."""

    name: str
    health: AgentHealth
    reason: str = ""
    published: PublishedTopology = field(default_factory=PublishedTopology)
    pod: AgentPod | None = None
    has_startup_taint: bool = False  # set only by `with_startup_taint`

    @property
    def has_current_data(self) -> bool:
        """Whether the published data is known to be up to date."""
        if self.health is AgentHealth.UNKNOWN:
            return self.published.policies is not None and self.pod is not None
        return (
            self.health in (AgentHealth.READY, AgentHealth.DEGRADED, AgentHealth.NOT_READY)
            and self.published.status is not None
        )

    @property
    def has_current_pod_annotations(self) -> bool:
        """Whether the status annotations of the node's pods are known to be up to date."""
        return self.has_current_data and not (self.published.heartbeat and self.published.heartbeat.pod_problem)

    @property
    def health_summary(self) -> str:
        """The agent's health, its mode unless that is Enforcing, and a startup taint. Examples: "Ready" and "Down,Tainted"."""
        status = self.published.status
        unusual = self.has_current_data and status is not None and status.mode is not AgentMode.ENFORCING
        summary = f"{self.health},{status.mode}" if unusual and status is not None else str(self.health)
        return f"{summary},Tainted" if self.has_startup_taint else summary


def has_startup_taint(node_object: JSONObject) -> bool:
    """Return whether a Node has the startup taint, with any value and effect. Raises FieldError."""
    return any(
        each.get("key").text() == STARTUP_TAINT for each in Field(node_object).get("spec").get("taints").elements()
    )


def with_startup_taint(node: FleetNode) -> FleetNode:
    """Mark a node as tainted. An agent that knows of the taint has published why it stays, or is evidently not working."""
    note = _TAINT_NOTES.get(node.health, "")
    return replace(node, has_startup_taint=True, reason="; ".join(filter(None, [node.reason, note])))


def decode_object_name(document: JSONObject) -> str:
    """Return an object's name. Raises FieldError."""
    return Field(document)["metadata"]["name"].text()


def decode_published_topology(document: JSONObject) -> PublishedTopology:
    """Decode a NodeResourceTopology object.

    A decoding error is returned in the `error` field instead of being raised, so that it affects only this node.
    """
    root, place = Field(document), ""
    try:
        attributes = {each["name"].text(): each.get("value").text() for each in root.get("attributes").elements()}
        if not all(name in attributes for name in _POLICY_ATTRIBUTES):
            return PublishedTopology(error=FOREIGN_OBJECT)
        policies = NodePolicies(*(attributes[name] for name in _POLICY_ATTRIBUTES))
        zones = dict(sorted(map(_decode_numa_zone, root.get("zones").elements())))
        annotations = root["metadata"].get("annotations")
        if not annotations.get(STATUS_ANNOTATION).present:
            return PublishedTopology(policies, zones)
        place = f"annotation {STATUS_ANNOTATION}: "
        status = decode_agent_status(annotations[STATUS_ANNOTATION].text())
        place = f"annotation {HEARTBEAT}: "
        heartbeat = decode_heartbeat(annotations[HEARTBEAT].text())
        admission, details = (annotations.get(key).text() for key in (ADMISSION, ALLOCATION_DETAILS))
        return PublishedTopology(policies, zones, status, heartbeat, admission, details=details)
    except BadInputError as error:
        return PublishedTopology(error=f"the NodeResourceTopology object cannot be read: {place}{error}")


def _decode_numa_zone(zone: Field) -> tuple[int, Mapping[str, Amounts]]:
    number = zone["name"].text().removeprefix("node-")
    if not (number.isascii() and number.isdecimal() and len(number) <= 3):
        raise zone["name"].error("must be node-<id>")
    resources = {}
    for each in zone.get("resources").elements():
        capacity, allocatable, available = (
            _parse_quantity_value(str(each[key].value)) for key in ("capacity", "allocatable", "available")
        )
        resources[each["name"].text()] = Amounts(capacity, allocatable, allocatable - available, available)
    return int(number), resources


@lru_cache(maxsize=4096)
def _parse_quantity_value(text: str) -> int:
    return Quantity.parse(text).value()


def find_agent_namespaces(published: Iterable[PublishedTopology]) -> set[str]:
    """Return the namespaces that these agents have published; "" for an agent that runs in no pod."""
    statuses = [each.status for each in published if each.status is not None]
    return {each.namespace for each in statuses if each.namespace or not each.in_pod}


def select_agent_pods(labelled_pods: Iterable[JSONObject], published: Iterable[PublishedTopology]) -> list[JSONObject]:
    """Return the pods with the agent's label that are agents. Raises FieldError.

    Any owner can set that label, so the pod must be in kube-system, or in a namespace that an agent has published.
    If neither shows where pinfold is installed, as before its first agent has started, the pods with `hostPID` count, which
    the Pod Security level `baseline` forbids.
    """
    namespaces = find_agent_namespaces(published)
    agents, with_host_pid = [], []
    for pod in labelled_pods:
        namespace = Field(pod)["metadata"].get("namespace").text()
        if namespace == _SYSTEM_NAMESPACE or namespace in namespaces:
            agents.append(pod)
        elif Field(pod).get("spec").get("hostPID").value is True:
            with_host_pid.append(pod)
    return agents if agents or namespaces else with_host_pid


def index_agent_pods_by_node(pod_objects: Iterable[JSONObject]) -> Mapping[str, AgentPod]:
    """Return the agent pods by node. Raises FieldError.

    If a node has several, as during a rolling update, a running and ready pod is preferred.
    """
    found: dict[str, AgentPod] = {}
    for document in pod_objects:
        root = Field(document)
        if root.get("status").get("phase").text() in ("Succeeded", "Failed"):
            continue
        pod = _decode_agent_pod(root)
        found[pod.node] = max(found.get(pod.node, pod), pod, key=lambda each: (not each.not_running, each.ready))
    return found


def _decode_agent_pod(pod_object: Field) -> AgentPod:
    metadata, status = pod_object["metadata"], pod_object.get("status")
    states = [each.get("state") for each in status.get("containerStatuses").elements()]
    stopped = [
        each.get("waiting").get("reason").text() or each.get("terminated").get("reason").text() or "not running"
        for each in states
        if not each.get("running").present
    ]
    not_running = stopped[0] if stopped else "" if states else "Pending"
    if metadata.get("deletionTimestamp").present:
        not_running = "Terminating"
    ready = any(
        each.get("type").value == "Ready" and each.get("status").value == "True"
        for each in status.get("conditions").elements()
    )
    name = f"{metadata.get('namespace').text()}/{metadata['name'].text()}"
    return AgentPod(name, pod_object.get("spec").get("nodeName").text(), not_running, ready)


@dataclass(frozen=True, slots=True)
class Fleet:
    """The data published by all agents, by node."""

    published: Mapping[str, PublishedTopology]
    pods: Mapping[str, AgentPod] | None  # None if the user is not allowed to list them
    selector: str  # the label selector of the agent pods
    now_seconds: float  # Unix time

    def get_node(self, name: str) -> FleetNode:
        """Return a node with its agent's health and published data. This also works for a node without an agent."""
        published, pod = self.published.get(name), (self.pods or {}).get(name)
        node = FleetNode(name, AgentHealth.UNKNOWN, "", published or PublishedTopology(), pod)
        health, reason = self._evaluate_agent_health(node, has_topology_object=published is not None)
        return replace(node, health=health, reason=reason)

    def _evaluate_agent_health(self, node: FleetNode, *, has_topology_object: bool) -> tuple[AgentHealth, str]:
        pod, status, heartbeat = node.pod, node.published.status, node.published.heartbeat
        if pod is not None and pod.not_running:
            return AgentHealth.DOWN, f"pod {pod.name} is {pod.not_running}"
        if status is None or heartbeat is None:
            return self._infer_health_without_status(node, has_topology_object=has_topology_object)
        if status.in_pod and pod is None and self.pods is not None:
            return AgentHealth.DOWN, f"the node has no pod with the label {self.selector}"
        age = self.now_seconds - heartbeat.unix_seconds
        if age > heartbeat.max_age_seconds:
            return (
                AgentHealth.STALE,
                f"last heartbeat {format_age(age)} ago: the agent is down or cannot reach the API server",
            )
        if -age > heartbeat.max_age_seconds:
            return AgentHealth.STALE, f"the heartbeat is {format_age(-age)} in the future; synchronize the clocks"
        if heartbeat.problems:
            return AgentHealth.STALE, "; ".join(heartbeat.problems)
        if not status.ready:
            return AgentHealth.NOT_READY, "; ".join(status.problems)
        if pod is not None and not pod.ready:  # the node may be unreachable, which the agent cannot report
            return AgentHealth.STALE, f"pod {pod.name} is not ready"
        problems = list(status.problems or filter(None, [heartbeat.pod_problem]))  # the status follows with details
        if count := status.pod_counts.get(PodState.NOT_APPLIED):
            problems.append(f"the kernel does not enforce the allocation of {format_count(count, 'pod')}")
        # the reason for the mode may also be one of the problems
        reasons = dict.fromkeys(filter(None, [status.not_enforced, *problems]))
        return AgentHealth.DEGRADED if problems else AgentHealth.READY, "; ".join(reasons)

    def _infer_health_without_status(self, node: FleetNode, *, has_topology_object: bool) -> tuple[AgentHealth, str]:
        if node.pod is not None and not node.pod.ready:
            return AgentHealth.NOT_READY, f"pod {node.pod.name} is not ready; see its log"
        if has_topology_object:
            return AgentHealth.UNKNOWN, node.published.error or f"the agent publishes no status; {ENABLE_STATUS}"
        if node.pod is not None:
            return (
                AgentHealth.UNKNOWN,
                f"no NodeResourceTopology object; {ENABLE_STATUS}, or see the log of pod {node.pod.name}",
            )
        if self.pods is None:
            return (
                AgentHealth.UNKNOWN,
                "the node has no NodeResourceTopology object, and the agent pods cannot be listed",
            )
        return AgentHealth.NO_AGENT, "no agent pod and no NodeResourceTopology object"
