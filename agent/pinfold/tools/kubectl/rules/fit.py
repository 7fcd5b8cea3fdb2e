"""Determines on which nodes a workload can be pinned now, by running `admit_pod` on each agent's admission inputs.

Node-level scheduler filters run first. The kubelet's check of allocatable resources runs last.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from itertools import count, islice

from pinfold.errors import BadInputError
from pinfold.explain.rules.sharing_reasons import find_sharing_reasons, main_sharing_reason
from pinfold.model.cpuset import CPUSet, node_mask
from pinfold.model.pod import Pod, add
from pinfold.model.resource_claims import is_driver_name
from pinfold.model.state import EMPTY_STATE, nodes_of
from pinfold.model.text.kubelet_texts import describe_cause
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.occupancy.annotations.admission_inputs import AdmissionInputs
from pinfold.occupancy.annotations.status import AgentMode
from pinfold.occupancy.cluster.estimate import get_admission_inputs
from pinfold.occupancy.cluster.nodes import AgentHealth, FleetNode
from pinfold.parts.queues.simulator.node_fit import NodeFacts, NodeNeeds, why_not
from pinfold.parts.queues.values import ClusterNode
from pinfold.pods.lint.device_preferences import advise_on_rejection
from pinfold.policies.admission.pod import admit_pod
from pinfold.policies.admission.rejection_hints import name_devices
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.eligibility import exclusive_requests_in_scope
from pinfold.policies.managers import why_nothing_is_pinned
from pinfold.policies.memorymanager.tables import charged_blocks
from pinfold.policies.node_fit import NodeCapacity, OutOfResource, amount, check_node_fit
from pinfold.policies.pods.requests import SizingOptions, pod_requests
from pinfold.reconcile.devices.assigned import asks_for_a_place
from pinfold.reconcile.start_waits import describe_ignored_choice
from pinfold.reconcile.tokens.device_choice import Prediction, predict_admission
from pinfold.tools.kubectl.rules.workloads import Workload


class FitVerdict(StrEnum):
    """The verdict on whether a node can pin a pod. Members are ordered from best to worst."""

    YES = "Yes"
    UNKNOWN = "Unknown"
    NO = "No"


@dataclass(frozen=True, slots=True)
class NodeFit:
    """The result of checking one pod against one node: whether it fits, and which CPUs and NUMA nodes it would get."""

    node: str
    fits: FitVerdict
    reason: str = ""
    estimate: tuple[str, ...] = ()  # why the result is only an estimate
    eligible: bool = True  # the pod's node selector, affinity and tolerations allow the node
    cpus: CPUSet | None = None  # None if the CPU IDs are unknown
    numa_nodes: CPUSet | None = None  # the NUMA nodes of the pod's CPUs and memory


@dataclass(frozen=True, slots=True)
class WorkloadFit:
    """The result of checking whether one workload fits on each node of the cluster."""

    workload: Workload
    nodes: tuple[NodeFit, ...]  # sorted so that nodes that fit come first
    wanted: int  # the number of desired pods
    placed: int  # how many of the desired pods fit at the same time

    @property
    def all_replicas_fit(self) -> bool:
        return self.placed >= max(self.wanted, 1)


def evaluate_workload_fit(workload: Workload, nodes: Sequence[tuple[ClusterNode, FleetNode]]) -> WorkloadFit:
    """Return which nodes can pin one pod of a workload, and how many of its replicas fit in the cluster."""
    attempts = [_simulate_replica_admissions(workload, node, agent) for node, agent in nodes]
    first = [next(each) for each in attempts]
    placed = sum(each.fits is FitVerdict.YES for each in first)
    wanted = sum(each.eligible for each in first) if workload.replicas is None else workload.replicas
    if workload.replicas is not None:
        further = (result for each in attempts for result in each if result.fits is FitVerdict.YES)
        placed += sum(1 for _ in islice(further, max(wanted - placed, 0)))
    ordered = sorted(first, key=lambda each: (list(FitVerdict).index(each.fits), each.node))
    return WorkloadFit(workload, tuple(ordered), wanted, min(placed, wanted))


def _simulate_replica_admissions(workload: Workload, node: ClusterNode, agent: FleetNode) -> Iterator[NodeFit]:
    """Simulate admitting replicas to a node one at a time, and yield each result. Stop at the first that does not fit."""
    if excluded := _find_ineligibility_reason(workload.template, node):
        yield NodeFit(node.name, FitVerdict.NO, excluded, eligible=False)
        return
    if (unavailable := _check_agent_availability(agent)) is not None:
        yield unavailable
        return
    try:
        inputs, estimate = get_admission_inputs(agent.published)
    except BadInputError as error:
        yield NodeFit(node.name, FitVerdict.UNKNOWN, f"the agent's published data cannot be read: {error}")
        return
    managers = inputs.managers
    template = workload.build_pod(managers.gates)
    scoped_requests = exclusive_requests_in_scope(managers, template)
    if not asks_for_a_place(managers, template) or (
        (scoped_requests.cpus or scoped_requests.pod_cpus) and why_nothing_is_pinned(managers)
    ):
        why = main_sharing_reason(template, find_sharing_reasons(template, managers))
        why = why and replace(why, is_optional=False)  # the question is whether the pod would be pinned
        yield NodeFit(node.name, FitVerdict.NO, f"the pod would not be pinned: {why}", estimate)
        return
    for number in count():
        pod = replace(template, uid=f"replica-{number}")
        state = replace(EMPTY_STATE, grants=inputs.free)
        admit = partial(admit_pod, inputs.describe_node(state), pod)
        predicted = predict_admission(managers, state, pod, inputs.devices, admit)
        verdict, caveats = predicted.verdict, (*estimate, *filter(None, [predicted.caveat]))
        if not verdict.admitted:
            message = _describe_rejection(inputs, pod, predicted)
            yield NodeFit(node.name, FitVerdict.NO, f"{verdict.reason}: {message}", caveats)
            return
        if (lack := _find_insufficient_resource(node, inputs, pod)) is not None:
            yield _build_insufficient_result(node, inputs, lack)
            return
        caveats += tuple(_list_fit_caveats(workload, pod, agent, inputs))
        fit = _build_admitted_result(node.name, inputs, pod, verdict, caveats, cpu_ids_known=not estimate)
        misaligned = predicted.misaligned and f"misaligned: {predicted.misaligned}"
        yield replace(fit, reason="; ".join(filter(None, (fit.reason, misaligned))))
        requested = add(inputs.requested, pod_requests(pod, SizingOptions()))
        inputs = replace(
            inputs,
            free=verdict.grants,
            requested=requested,
            pod_count=inputs.pod_count + 1,
            devices=predicted.inventory,
        )


def _describe_rejection(inputs: AdmissionInputs, pod: Pod, predicted: Prediction) -> str:
    admit = partial(admit_pod, inputs.describe_node(replace(EMPTY_STATE, grants=inputs.free)))
    parts = [describe_cause(predicted.verdict.message), *name_devices(predicted.verdict, predicted.devices)]
    if remedy := advise_on_rejection(inputs.managers, pod, predicted.devices, admit):
        parts.append(remedy)
    if ignored := describe_ignored_choice(inputs.managers, pod):
        parts.append(ignored)
    return "; ".join(parts)


def _find_ineligibility_reason(pod: Pod, node: ClusterNode) -> str:
    """Return why the scheduler would not consider the node for this pod, or "" if it would.

    Cordoned and unhealthy nodes are detected by their taints.
    """
    if pod.node_name and pod.node_name != node.name:
        return f"spec.nodeName is {pod.node_name}"
    taints = tuple(each for each in node.taints if not pod.node_name or each.effect == "NoExecute")
    needs = NodeNeeds(pod.node_affinity, pod.tolerations, extras=())
    return why_not(tuple(pod.node_selector.items()), needs, NodeFacts(node.labels, taints), {})


def _check_agent_availability(agent: FleetNode) -> NodeFit | None:
    """Return None if the node's agent can pin pods. If it is unhealthy or not enforcing, return a negative or unknown fit."""
    status = agent.published.status
    if agent.health in (AgentHealth.NO_AGENT, AgentHealth.DOWN, AgentHealth.NOT_READY):
        return NodeFit(agent.name, FitVerdict.NO, f"{agent.health}: {agent.reason}")
    if not agent.has_current_data:
        return NodeFit(agent.name, FitVerdict.UNKNOWN, f"{agent.health}: {agent.reason}")
    if status is not None and status.mode is not AgentMode.ENFORCING:
        return NodeFit(agent.name, FitVerdict.NO, f"{status.mode}: {status.not_enforced}")
    return None


def _find_insufficient_resource(node: ClusterNode, inputs: AdmissionInputs, pod: Pod) -> OutOfResource | None:
    """Return an OutOfResource error if the pod exceeds the node's remaining allocatable resources, otherwise None."""
    allocatable = dict(node.allocatable)
    if (max_pods := allocatable.pop("pods", None)) is not None and inputs.pod_count >= max_pods.value():
        return OutOfResource("pods", 1, inputs.pod_count, max_pods.value())
    requested = {name: amount(name, quantity) for name, quantity in inputs.requested.items()}
    try:
        check_node_fit(NodeCapacity(allocatable, allocatable), inputs.pod_count, requested, pod)
    except OutOfResource as lack:
        return lack
    return None


def _build_insufficient_result(node: ClusterNode, inputs: AdmissionInputs, lack: OutOfResource) -> NodeFit:
    """Return the result for a lacking resource. A Node does not list the extended resources that a DRA driver provides."""
    drivers = ", ".join(sorted(filter(is_driver_name, inputs.devices.allocatable)))
    is_unlisted = lack.resource not in node.allocatable or not node.allocatable[lack.resource].number
    if drivers and is_unlisted and "/" in lack.resource and lack.resource != CPU_TOKENS:
        reason = f"the Node has no {lack.resource}; a DRA driver ({drivers}) may provide it, which cannot be foreseen"
        return NodeFit(node.name, FitVerdict.UNKNOWN, reason)
    return NodeFit(node.name, FitVerdict.NO, f"{lack.reason}: {lack}")


def _list_fit_caveats(workload: Workload, pod: Pod, agent: FleetNode, inputs: AdmissionInputs) -> Iterator[str]:
    """Yield the caveats of a successful fit: reasons why the pod might still not be pinned on this node."""
    if workload.unevaluated:
        yield f"scheduling constraints not evaluated: {', '.join(workload.unevaluated)}"
    if "resource claims" in workload.unevaluated:
        yield "the scheduler's choice of claimed devices cannot be foreseen, so the pod may get other CPUs"
    requested = {name for name, amount in pod_requests(pod, SizingOptions()).items() if "/" in name and amount}
    if devices := sorted(requested - {CPU_TOKENS, *inputs.devices.allocatable}):
        yield f"the NUMA nodes of {', '.join(devices)} are unknown until the kubelet assigns these devices"
    if agent.health is AgentHealth.DEGRADED:
        yield f"the agent is {agent.health}: {agent.reason}"


def _build_admitted_result(
    node_name: str,
    inputs: AdmissionInputs,
    pod: Pod,
    admission: AdmissionResult,
    estimate_reasons: tuple[str, ...],
    *,
    cpu_ids_known: bool,
) -> NodeFit:
    cpus = admission.grants.cpu.held_by(pod.uid)
    numa = node_mask(node for node, mask in inputs.managers.machine.topology.numa_masks.items() if mask & cpus.mask)
    numa |= nodes_of(charged_blocks(admission.grants.memory, pod.uid))
    reason = (
        ""
        if cpus
        else f"only the pod's memory would be pinned: {main_sharing_reason(pod, find_sharing_reasons(pod, inputs.managers))}"
    )
    return NodeFit(
        node_name,
        FitVerdict.YES,
        reason,
        estimate_reasons,
        cpus=cpus if cpu_ids_known else None,
        numa_nodes=CPUSet(numa),
    )
