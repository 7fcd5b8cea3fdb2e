"""Pods that need a node, and the records that the scheduler extender keeps about them between the scheduler's calls."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from pinfold.model.pod import Pod, most_at_once
from pinfold.parts.scheduler.rules.shapes import Shape, decode_shape
from pinfold.pods.formats.pods import JSONObject
from pinfold.policies.accepted_cpus import UnavailablePreferenceError, check_kubelet_preferences
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.feature_gates import FeatureGates
from pinfold.policies.pods.cpu_preferences import InvalidPreferenceError, requested_preferences
from pinfold.reconcile.events import PodEvent
from pinfold.reconcile.start_waits import ANNOTATION, SHARE
from pinfold.support.parsing.fields import Field
from pinfold.support.parsing.json_text import compact

NODE_LABEL = ("pinfold/enabled", "true")  # the chart's default label for the nodes that run an agent
_SELECTED_NODE = "volume.kubernetes.io/selected-node"
_GATES = FeatureGates.of({"PodLevelResourceManagers": True})


@dataclass(frozen=True, slots=True)
class UnscheduledPod:
    """A Guaranteed pod that needs a node."""

    uid: str
    namespace: str
    name: str
    shape: Shape
    priority: int
    may_share: bool  # its annotation asks to run in the shared pool if it does not fit; a node can ignore that
    has_waited: bool  # the scheduler has found no node for it before
    selects_agents: bool = False  # it requires NODE_LABEL
    claims: tuple[str, ...] = ()  # the names of its PersistentVolumeClaims
    pool: str = ""  # equal for pods that select the same nodes
    invalid_preference: str = ""  # why no node can give it exclusive CPUs, as a reason for the scheduler

    @property
    def exclusive_cpus(self) -> int:
        """The number of exclusive CPUs that the static policy would give it."""
        asked = exclusive_requests(self.shape.pod, _GATES)
        return asked.pod_cpus or most_at_once(
            (each.kind, asked.cpus.get(each.name, 0)) for each in self.shape.pod.containers
        )


class Demand(NamedTuple):
    """The exclusive CPUs that a pending pod is about to take."""

    pool: str
    cpus: int
    since: float


@dataclass(slots=True)
class Rejection:
    """A pod that no node has passed."""

    pod: UnscheduledPod
    nodes: int  # the bits of the nodes that have rejected it
    time: float
    expires: float
    rooms: set[str] = field(default_factory=set)  # those of the nodes on which it fits now
    is_woken: bool = False


@dataclass(frozen=True, slots=True)
class Choice:
    """A pod with volumes that has passed `filter`. The scheduler binds its volumes before it names the node to `bind`."""

    pod: UnscheduledPod
    nodes: frozenset[str]  # the nodes that the scheduler may have chosen; each keeps room for the pod
    expires: float
    is_confirmed: bool = False  # a claim has named the node


def decode_pending_pod(document: JSONObject) -> UnscheduledPod | None:
    """Return None if the pod's QoS class rules out an allocation. Raises BadInputError."""
    if (shape := decode_shape(document)) is None:
        return None
    root = Field(document)
    metadata, conditions = root["metadata"], root.get("status").get("conditions").elements()
    return UnscheduledPod(
        metadata["uid"].text(),
        metadata["namespace"].text(),
        metadata["name"].text(),
        shape,
        root["spec"].get("priority").integer() or 0,
        may_share=metadata.get("annotations").get(ANNOTATION).value == SHARE,
        has_waited=any(each.get("reason").value == "Unschedulable" for each in conditions),
        selects_agents=_selects_agents(root["spec"]),
        claims=tuple(_list_claims(metadata["name"].text(), root["spec"])),
        pool=compact(
            [root["spec"].get("nodeSelector").value, [each.value for each in _list_required_terms(root["spec"])]]
        ),
        invalid_preference=_describe_invalid_preference(shape.pod),
    )


def _describe_invalid_preference(pod: Pod) -> str:
    try:
        check_kubelet_preferences(requested_preferences(pod))
    except InvalidPreferenceError as error:
        return f"pinfold: {error.reason}: {error.hint}"
    except UnavailablePreferenceError as error:
        return f"pinfold: {error.reason}: {error}; {error.hint}"
    return ""


def _list_required_terms(spec: Field) -> list[Field]:
    required = spec.get("affinity").get("nodeAffinity").get("requiredDuringSchedulingIgnoredDuringExecution")
    return list(required.get("nodeSelectorTerms").elements())


def _selects_agents(spec: Field) -> bool:
    key, value = NODE_LABEL

    def requires_label(term: Field) -> bool:
        return any(
            each.get("key").value == key and each.get("operator").value == "In" and each.get("values").value == [value]
            for each in term.get("matchExpressions").elements()
        )

    terms = _list_required_terms(spec)
    return spec.get("nodeSelector").get(key).value == value or (bool(terms) and all(map(requires_label, terms)))


def _list_claims(pod_name: str, spec: Field) -> Iterator[str]:
    for volume in spec.get("volumes").elements():
        if volume.get("ephemeral").present:
            yield f"{pod_name}-{volume['name'].text()}"
        elif name := volume.get("persistentVolumeClaim").get("claimName").text():
            yield name


def find_daemon_node(spec: Field) -> str:
    """Return the node for which a DaemonSet has created a pod that is not bound yet; "" for other pods. Raises FieldError."""
    fields = (*term.get("matchFields").elements() for term in _list_required_terms(spec))
    names = {
        name.text() for each in fields if each.get("operator").value == "In" for name in each.get("values").elements()
    }
    return names.pop() if len(names) == 1 else ""


def decode_selected_node(claim: JSONObject) -> str:
    """Return the node for which a PersistentVolumeClaim's volume is being created; "" if there is none. Raises FieldError."""
    root = Field(claim)
    if root.get("spec").get("volumeName").text():  # the annotation remains from an earlier pod
        return ""
    return root["metadata"].get("annotations").get(_SELECTED_NODE).text()


def list_orders(shapes: Sequence[Shape]) -> Iterator[tuple[Shape, ...]]:
    """Yield each distinct order of these shapes."""
    if not shapes:
        yield ()
    for first in dict.fromkeys(shapes):
        rest = list(shapes)
        rest.remove(first)
        yield from ((first, *each) for each in list_orders(rest))


def build_not_pinned_event(pod: UnscheduledPod, node: str) -> PodEvent:
    """Return the Event for a pod that was bound to a node without an agent."""
    message = (
        f"node {node} has no pinfold agent, so pinfold gives the pod no exclusive CPUs; "
        f"to make the pod wait for a node that can pin it, select the label {'='.join(NODE_LABEL)}"
    )
    named = replace(pod.shape.pod, uid=pod.uid, namespace=pod.namespace, name=pod.name)
    return PodEvent(named, "NotPinned", message, warning=True)
