"""Advice on how to get a rejected pod admitted. Each suggestion is verified by a trial admission.

The reconcile loop never calls this module. Advice is computed when someone asks for it (waiting.py, dry_run.py).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

from pinfold.explain.rules.derivation import (
    Nearest,
    all_in_the_way,
    find_larger_request,
    find_smaller_request,
    fits_at_smallest_size,
    pods_in_the_way,
    with_next_cpu_count,
)
from pinfold.explain.rules.own_memory import describe_own_conflict
from pinfold.model.devices import PodDevices
from pinfold.model.pod import MEMORY, Pod
from pinfold.model.state import Grants, Resize, ResizeState, State
from pinfold.model.text.plurals import join_names
from pinfold.pods.lint.device_preferences import advise_on_rejection
from pinfold.policies.accepted_cpus import count_exclusive_cpus
from pinfold.policies.admission.node import AdmissionNode
from pinfold.policies.admission.pod import admit_pod, name_ending_pods
from pinfold.policies.admission.rejection_hints import depends_on_size, hint_without_size, name_devices
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.go_text import print_bytes
from pinfold.policies.grants import ResizeReservation, fresh, hold_back, holds, without_reserved
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import PodAmounts, in_words, pod_requests_as_integers
from pinfold.policies.rejection import PAUSED_HINT, TopologyAffinityError
from pinfold.policies.resize_reservations import (
    describe_reservations,
    find_reservations,
    pods_affecting_reservations,
    waiting_target,
)
from pinfold.policies.topologymanager.options import TopologyPolicyName, TopologyScope
from pinfold.reconcile.devices.assigned import asks_for_a_place

LESS_STRICT = frozendict(
    {  # topology policy -> less strict policies
        TopologyPolicyName.SINGLE_NUMA_NODE: (TopologyPolicyName.RESTRICTED, TopologyPolicyName.BEST_EFFORT),
        TopologyPolicyName.RESTRICTED: (TopologyPolicyName.BEST_EFFORT,),
    }
)
_MAX_NEIGHBORS = 16  # with more pinned pods, only `explain` searches for those that are in the way
_NEVER_FITS = "the pod would not fit on this node even without other pods"
_POD_SCOPE = "set topologyManagerScope: pod (which applies to all new pods of the node)"


@dataclass(eq=False)
class AdmissionTrials:
    """Trial admissions of one pod, for its hint and for `explain`."""

    node: AdmissionNode
    pod: Pod
    devices: PodDevices | None
    amounts: PodAmounts

    @property
    def managers(self) -> Managers:
        return self.node.managers

    @property
    def state(self) -> State:
        return self.node.state

    @cached_property
    def reserved(self) -> Sequence[ResizeReservation]:
        """The reservations of the waiting resizes. They cost a trial each, and are the same for every size of the pod."""
        changing = self.amounts.census(self.state.pods).changing.values()
        pods = pods_affecting_reservations(self.state, changing)
        return find_reservations(self.managers, hold_back(self.state.grants, changing), pods, before=self.pod.uid)

    def admit(self, grants: Grants, candidate: Pod) -> AdmissionResult:
        """Try a version of the pod. To simulate deleting another pod, omit its allocation from `grants`."""
        pod, state = replace(candidate, uid=self.pod.uid), self.state
        if grants is state.grants:
            return admit_pod(self.node, pod, self.devices, self.amounts, reserved=self.reserved)
        deleted = [uid for uid in state.pods if holds(state.grants, uid) and not holds(grants, uid)]
        return admit_pod(self.node.without(deleted, grants), pod, self.devices, self.amounts)

    def fits(self, node: AdmissionNode) -> bool:
        """Return whether the unchanged pod is admitted on another node."""
        return admit_pod(node, self.pod, self.devices, self.amounts).admitted

    def fits_in_pod_scope(self) -> bool:
        """Return whether `topologyManagerScope: pod` alone gets the pod admitted, with all its exclusive CPUs."""
        managers = replace(self.managers, topology=replace(self.managers.topology, scope=TopologyScope.POD))
        if count_exclusive_cpus(managers, self.pod) < count_exclusive_cpus(self.managers, self.pod):
            return False
        return self.fits(replace(self.node, managers=managers))


def advised(
    node: AdmissionNode,
    pod: Pod,
    refused: AdmissionResult,
    devices: PodDevices | None = None,
    amounts: PodAmounts | None = None,
) -> AdmissionResult:
    """Return the rejection with advice on how to get the pod admitted, such as a smaller CPU request that fits now.

    If the pod cannot be aligned and has devices, the hint also names them and their NUMA nodes. On a paused node, the advice
    is for the time after the pause, and says so.

    amounts: a cache of the pods' requests, to reuse when checking many pods.
    """
    if refused.has_room:
        return refused
    resumed = replace(node, is_paused=False)
    trials = AdmissionTrials(resumed, pod, devices, amounts or PodAmounts())
    if depends_on_size(refused):
        refused = _with_capacity_advice(trials, _without_reserved_amounts(trials, refused))
    admit = partial(admit_pod, resumed, amounts=amounts)
    parts = [*name_devices(refused, devices), advise_on_rejection(node.managers, pod, devices, admit), refused.hint]
    if node.is_paused and asks_for_a_place(node.managers, pod):
        parts.append(f"the agent is also paused, so {PAUSED_HINT}")
    return replace(refused, hint="; ".join(filter(None, parts)))


def _without_reserved_amounts(trials: AdmissionTrials, rejected: AdmissionResult) -> AdmissionResult:
    """Return the rejection with the amounts that a new pod can get. An admission's first check ignores the reservations."""
    binding = [reservation for reservation in trials.reserved if not reservation.is_soft]
    if not binding or rejected.held_by or _is_out_of_allocatable(rejected):
        return rejected
    state = replace(trials.state, grants=without_reserved(trials.state.grants, binding))
    again = admit_pod(replace(trials.node, capacity=None, state=state), trials.pod, trials.devices, reserved=())
    if again.reason != rejected.reason or (again.message, again.hint) == (rejected.message, rejected.hint):
        return rejected
    return replace(again, grants=rejected.grants).with_held_by(describe_reservations(trials.managers, state, binding))


def _is_out_of_allocatable(rejected: AdmissionResult) -> bool:
    return rejected.reason.startswith("OutOf")


def _with_capacity_advice(trials: AdmissionTrials, rejected: AdmissionResult) -> AdmissionResult:
    managers, state, pod = trials.managers, trials.state, trials.pod
    named = name_ending_pods(trials.node, pod, rejected, trials.devices, trials.amounts)
    if named is not rejected:
        return named
    smaller = find_smaller_request(managers, state.grants, pod, trials.admit)
    fits_alone = trials.fits(trials.node.without_any_pod())
    conflict = _name_own_container(trials, rejected, fits_alone=fits_alone)
    ways = [_POD_SCOPE] if conflict and trials.fits_in_pod_scope() else []
    ways.append(_advise_on_size(trials, rejected, smaller))
    if rejected.held_by and trials.fits(replace(trials.node, state=_drop_deferred_resizes(state, trials.amounts))):
        ways.append("withdraw the deferred resize")
    if fits_alone:
        # Even a tiny pod keeps memory from spanning NUMA nodes, and the free amounts do not show that.
        may_lack_memory = managers.memory is not None and (smaller is None or smaller.resource != "cpu")
        neighbors = _name_pods_in_the_way(trials) if may_lack_memory else ""
        ways.append(f"it would fit without {neighbors}" if neighbors else "wait for other pods to terminate")
    ways.append(_advise_on_policy(trials, rejected))
    remedies = ", or ".join(filter(None, ways))
    parts = (conflict, hint_without_size(rejected), remedies, "" if fits_alone else _NEVER_FITS)
    return replace(rejected, hint="; ".join(filter(None, parts)))


def _name_own_container(trials: AdmissionTrials, rejected: AdmissionResult, *, fits_alone: bool) -> str:
    """Name the pod's container whose memory is in the way of a later one; "" if none is."""
    managers, pod = trials.managers, trials.pod
    if rejected.failed_manager != MEMORY and rejected.reason != TopologyAffinityError.reason:
        return ""
    conflict = describe_own_conflict(managers, trials.state.grants, pod, trials.devices)
    if conflict or fits_alone:
        return conflict
    conflict = describe_own_conflict(managers, fresh(managers), pod, trials.devices)
    return conflict and f"on an empty node, {conflict}"


def _advise_on_size(trials: AdmissionTrials, rejected: AdmissionResult, smaller: Nearest | None) -> str:
    """Name a request that is admitted; "" if none is."""
    managers, grants, pod = trials.managers, trials.state.grants, trials.pod
    if smaller is not None:
        return f"request at most {_describe_request(pod, smaller)}{_describe_other_cpus(trials, smaller)}"
    if larger := find_larger_request(managers, grants, pod, trials.admit):
        return f"raise the request to {_describe_request(pod, larger)}"
    is_pinned = rejected.claims.cpus or rejected.claims.pod_cpus
    if not is_pinned and _is_out_of_allocatable(rejected):  # its message has the amounts
        return "" if rejected.reason == "OutOfpods" else "request less"
    return "reduce several of its requests" if fits_at_smallest_size(managers, grants, pod, trials.admit) else ""


def _describe_request(pod: Pod, request: Nearest) -> str:
    """Describe a request exactly, so that it can be copied into the manifest."""
    amount = in_words("cpu", request.fits)
    if request.resource != "cpu":
        amount = f"{print_bytes(request.fits)} of {request.resource}"
    if not request.container:
        return f"{amount} in spec.resources"
    if len(pod.containers) > 1 or pod.resources is not None:
        return f"{amount} for container {request.container}"
    return amount


def _describe_other_cpus(trials: AdmissionTrials, smaller: Nearest) -> str:
    """Say what holds the CPUs that look free, if the node's allocatable CPUs limit the request."""
    managers, state = trials.managers, trials.state
    if trials.node.capacity is None or smaller.resource != "cpu":
        return ""
    rejected = trials.admit(state.grants, with_next_cpu_count(managers, state.grants, trials.pod, smaller))
    if rejected.reason != "OutOfcpu":
        return ""
    if rejected.held_by:
        return f" (more are {rejected.held_by.removeprefix('; ')})"
    shared_millis = {}
    for uid, record in state.pods.items():
        millis = pod_requests_as_integers(record.pod).get("cpu", 0) - 1000 * len(state.grants.cpu.held_by(uid))
        if millis > 0:
            shared_millis[record.pod.namespaced_name] = millis
    if not shared_millis:
        return " (the node has no more allocatable CPUs)"
    names = sorted(shared_millis, key=lambda name: -shared_millis[name])
    return f" (the other free CPUs are requested in the shared pool, by {join_names(names)})"


def _name_pods_in_the_way(trials: AdmissionTrials) -> str:
    """Name a few pods that must all leave; "" if there are none, or too many to try."""
    grants = trials.state.grants
    owners = {uid: record.pod.namespaced_name for uid, record in trials.state.pods.items() if holds(grants, uid)}
    if len(owners) > _MAX_NEIGHBORS:
        return ""
    search = (trials.managers, grants, trials.pod, owners, trials.admit)
    return join_names(pods_in_the_way(*search)[:1] or all_in_the_way(*search))


def _advise_on_policy(trials: AdmissionTrials, rejected: AdmissionResult) -> str:
    """Name the strictest topology policy that admits the pod; "" if none does."""
    managers = trials.managers
    policies: tuple[TopologyPolicyName, ...] = ()
    if rejected.reason == TopologyAffinityError.reason:
        policies = LESS_STRICT.get(managers.topology.name, ())
    elif rejected.failed_manager == MEMORY and managers.aligned and not rejected.claims.pod_level:
        policies = (
            TopologyPolicyName.NONE,
        )  # the memory manager then chooses; a pod-level request would not be pinned
    for policy in policies:
        looser = replace(managers, topology=replace(managers.topology, name=policy))
        if trials.fits(replace(trials.node, managers=looser)):
            return f"use topologyManagerPolicy: {policy}"
    return ""


def _drop_deferred_resizes(state: State, amounts: PodAmounts) -> State:
    """Return a copy of the node state in which all deferred pod resizes are canceled."""
    withdrawn = {
        uid: replace(record, resize=Resize(actual=record.resize.actual), degraded=None)
        for uid, record in amounts.census(state.pods).changing.items()
        if record.resize.state is ResizeState.DEFERRED or waiting_target(record) is not None
    }
    return replace(state, pods={**state.pods, **withdrawn}) if withdrawn else state
