"""Predicts which devices the kubelet will assign to a new pod, and admits the pod with them.

With a topology policy, the kubelet merges the hints of the free devices, and takes devices from the resulting NUMA nodes. Its
choice within those nodes is arbitrary, and so is its whole choice under the policy none. Every possible choice is then tried.
Later containers first reuse the devices of an init container, so those decide their NUMA nodes.

The kubelet does not report an init container's devices that no later container reuses, so predictions count them as free.
Neither they nor devices without a NUMA node affect the allocation.

Source: kubelet cm/devicemanager, generateDeviceTopologyHints and devicesToAllocate.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import NamedTuple

from pinfold.model.cpuset import NodeMask, node_ids
from pinfold.model.device_counts import (
    CountedDevices,
    combine_devices,
    count_by_nodes,
    count_on_nodes,
    select_devices,
    subtract_devices,
)
from pinfold.model.devices import DeviceNodes, NodeDevices, PodDevices, UnpinnedCPUs
from pinfold.model.pod import Container, ContainerKind, Pod, QOSClass, most_at_once
from pinfold.model.state import EMPTY_STATE, State
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.policies.allocation.result import AdmissionResult
from pinfold.policies.allocation.unpinned_gpus import count_unpinned_cpus, with_own_containers
from pinfold.policies.cpumanager.static import exclusive_cpus
from pinfold.policies.eligibility import exclusive_requests
from pinfold.policies.managers import Managers
from pinfold.policies.pods.requests import pod_level_resources_set
from pinfold.policies.topologymanager.devices import free_device_hints
from pinfold.policies.topologymanager.merge import merge
from pinfold.policies.topologymanager.options import TopologyPolicy, TopologyPolicyName, TopologyScope
from pinfold.reconcile.devices.assigned import (
    explain_misalignment,
    find_unpinned_cpus,
    requested_tokens,
    with_local_devices,
    with_unpinned_cpus,
)
from pinfold.reconcile.devices.claim_admission import admit_without_claims
from pinfold.reconcile.tokens.cpu_tokens import count_free_tokens

_MAX_CHOICES = 64  # bounds the trial admissions of one pod; the choices on the fewest NUMA nodes come first
type _Assignment = Mapping[str, DeviceNodes]  # by sidecar and app container, without the tokens


@dataclass(frozen=True, slots=True)
class DeviceInventory:
    """The devices of a node, and what determines how its kubelet assigns them."""

    allocatable: DeviceNodes = frozendict()
    free: DeviceNodes = frozendict()
    kubelet_policy: str = ""  # the kubelet's topologyManagerPolicy; "" if unknown
    kubelet_scope: str = ""
    has_tokens: bool = False  # the agent advertises CPU tokens
    leaves_room: bool = True  # pods without devices avoid the devices' NUMA nodes; False for an estimate from totals
    unpinned: UnpinnedCPUs = frozendict()

    @classmethod
    def of(cls, devices: NodeDevices, state: State = EMPTY_STATE) -> DeviceInventory:
        """Return the inventory of the devices that a kubelet has reported."""
        allocatable = {resource: masks for resource, masks in (devices.allocatable or {}).items() if masks}
        # Claimable devices only steer pods without devices, so their number does not matter.
        allocatable |= {driver: tuple(count_by_nodes(masks)) for driver, masks in devices.claimable.items()}
        empty = cls(allocatable, allocatable, devices.kubelet_policy, devices.kubelet_scope, devices.has_tokens)
        empty = replace(empty, unpinned=find_unpinned_cpus(state, devices))
        return empty.without([*containers.values() for containers in devices.pods.values()])

    def without(self, assigned: Collection[DeviceNodes]) -> DeviceInventory:
        """Return the inventory after these devices have been assigned."""
        free = {
            resource: subtract_devices(masks, combine_devices(held.get(resource, ()) for held in assigned))
            for resource, masks in self.free.items()
        }
        return replace(self, free=free)


NO_INVENTORY = DeviceInventory()


@dataclass(frozen=True, slots=True)
class Prediction:
    """The predicted admission of a pod."""

    verdict: AdmissionResult
    devices: PodDevices | None  # the input of that admission
    inventory: DeviceInventory  # after the admission
    caveat: str = ""  # why the result can differ; "" if it is certain
    misaligned: str = ""  # how the pod's devices would be misaligned with its CPUs
    is_rejected_by_kubelet: bool = False
    may_not_fit: bool = False  # another choice of the kubelet would not admit the pod

    @property
    def is_certain(self) -> bool:
        """Whether the pod is admitted with every choice that was tried."""
        return self.verdict.admitted and not self.may_not_fit


class DeviceRequest(NamedTuple):
    """One container's request for one device resource."""

    container: str
    resource: str
    amount: int
    kind: ContainerKind


def list_device_requests(pod: Pod, inventory: DeviceInventory) -> list[DeviceRequest]:
    """Return the requests of a pod's sidecars and app containers for the node's devices."""
    return [request for request in _list_requests(pod, inventory) if request.kind is not ContainerKind.INIT]


def _list_requests(pod: Pod, inventory: DeviceInventory) -> list[DeviceRequest]:
    return [
        DeviceRequest(container.name, resource, amount.value(), container.kind)
        for container in pod.containers
        for resource, amount in container.resources.limits.items()
        if resource in inventory.allocatable and amount.number > 0
    ]


def list_kubelet_choices(
    managers: Managers, state: State, pod: Pod, inventory: DeviceInventory
) -> list[Mapping[str, DeviceNodes]]:
    """Return the devices that the kubelet may assign to a stored pod, by container; none if it has none or is rejected."""
    requests = _list_requests(pod, inventory)
    if not list_device_requests(pod, inventory) or _describe_lacking_devices(requests, inventory):
        return []
    (seen,) = _requests_with_and_without_tokens(managers, pod, requests, inventory, is_stored=True)
    return _list_distinct(islice(_kubelet_choices(managers, state, seen, inventory), _MAX_CHOICES))


def predict_admission(
    managers: Managers,
    state: State,
    pod: Pod,
    inventory: DeviceInventory,
    admit: Callable[[PodDevices | None], AdmissionResult],
    *,
    is_stored: bool = False,
) -> Prediction:
    """Admit a pod with the devices that the kubelet would choose. If it has several choices, return the best outcome.

    admit: admits the pod with the given devices.
    is_stored: the pod is from the API server, so no admission policy will add CPU tokens to it.
    """
    if not (requests := _list_requests(pod, inventory)):
        devices = with_local_devices({}, inventory.allocatable) if inventory.leaves_room else None
        verdict = admit_without_claims(pod, with_unpinned_cpus(devices, inventory.unpinned), admit)
        return Prediction(verdict, verdict.devices, inventory)
    if lacking := _describe_lacking_devices(requests, inventory):
        return _rejected_by_kubelet(managers, state, pod, inventory, "UnexpectedAdmissionError", lacking)
    variants = _requests_with_and_without_tokens(managers, pod, requests, inventory, is_stored=is_stored)
    found = [list(islice(_kubelet_choices(managers, state, each, inventory), _MAX_CHOICES + 1)) for each in variants]
    outcomes = [_try(managers, state, pod, choice, inventory, admit) for choice in _list_distinct(chain(*found))]
    if not outcomes:
        why = _describe_kubelet_rejection(managers, state, variants[0], inventory)
        return _rejected_by_kubelet(managers, state, pod, inventory, "TopologyAffinityError", why)
    best = min(outcomes, key=lambda each: (not each.verdict.has_room, bool(each.misaligned)))
    best = replace(best, may_not_fit=None in chain(*found) or not all(each.verdict.admitted for each in outcomes))
    names = ", ".join(sorted({each.resource for each in requests}))
    if any(len(choices) > _MAX_CHOICES for choices in found):
        return replace(best, caveat=f"the kubelet's choice of {names} is not predicted exactly")
    if best.verdict.admitted and (effect := _describe_uncertainty(best, outcomes)):
        unless = f", and on whether {CPU_TOKENS} is added to the pod" if len(variants) > 1 else ""
        return replace(
            best, caveat=f"{effect} depends on the NUMA nodes from which the kubelet assigns {names}{unless}"
        )
    if best.verdict.admitted and _totals(requests) != _totals(list_device_requests(pod, inventory)):
        return replace(best, caveat=f"the {names} that only an init container has counts as free for later pods")
    return best


def _describe_uncertainty(best: Prediction, outcomes: Sequence[Prediction]) -> str:
    if best.may_not_fit:
        return "whether the pod fits"
    if any(outcome.verdict.grants != best.verdict.grants for outcome in outcomes):
        return "which CPUs the pod gets"
    if not best.misaligned and any(outcome.misaligned for outcome in outcomes):
        return "whether the pod is aligned"
    return ""


def _try(
    managers: Managers,
    state: State,
    pod: Pod,
    choice: Mapping[str, DeviceNodes],
    inventory: DeviceInventory,
    admit: Callable[[PodDevices | None], AdmissionResult],
) -> Prediction:
    local = with_local_devices(choice, inventory.allocatable)
    unpinned = with_own_containers(managers, pod, choice, inventory.unpinned)
    verdict = admit_without_claims(pod, with_unpinned_cpus(local, unpinned), admit)
    devices = verdict.devices
    if not verdict.admitted:
        return Prediction(verdict, devices, inventory)
    misaligned = explain_misalignment(
        managers, verdict.grants, pod, PodDevices(choice, inventory.allocatable), state.pods
    )
    if counts := count_unpinned_cpus(verdict.grants, pod, choice):
        inventory = replace(inventory, unpinned={**inventory.unpinned, pod.uid: counts})
    return Prediction(verdict, devices, inventory.without(list(choice.values())), misaligned=misaligned)


def _rejected_by_kubelet(
    managers: Managers, state: State, pod: Pod, inventory: DeviceInventory, reason: str, message: str
) -> Prediction:
    hint, rule = "request less, or delete other pods", "the kubelet must be able to assign the pod's devices"
    verdict = AdmissionResult(
        False, state.grants, exclusive_requests(pod, managers.gates), reason, message, hint, rule=rule
    )
    return Prediction(verdict, None, inventory, is_rejected_by_kubelet=True)


def _totals(requests: Sequence[DeviceRequest]) -> Counter[str]:
    totals = Counter[str]()
    for resource in dict.fromkeys(request.resource for request in requests):
        totals[resource] = most_at_once((own.kind, own.amount) for own in requests if own.resource == resource)
    return totals


def _describe_lacking_devices(requests: Sequence[DeviceRequest], inventory: DeviceInventory) -> str:
    return "; ".join(
        f"{resource}: requested {amount}, but the node has {len(inventory.free[resource])} free"
        for resource, amount in _totals(requests).items()
        if amount > len(inventory.free[resource])
    )


def _describe_kubelet_rejection(
    managers: Managers, state: State, requests: Sequence[DeviceRequest], inventory: DeviceInventory
) -> str:
    free = _with_tokens(managers, state, inventory).free
    amounts = (
        f"{resource}: requested {amount}, free "
        + ", ".join(
            f"{count_on_nodes(free[resource], 1 << node)} on NUMA node {node}"
            for node in node_ids(managers.machine.numa_mask)
        )
        for resource, amount in sorted(_totals(requests).items(), key=lambda item: item[0] == CPU_TOKENS)
    )
    return f"the kubelet (topologyManagerPolicy {inventory.kubelet_policy}) cannot align {'; '.join(amounts)}"


def _requests_with_and_without_tokens(
    managers: Managers, pod: Pod, requests: Sequence[DeviceRequest], inventory: DeviceInventory, *, is_stored: bool
) -> list[Sequence[DeviceRequest]]:
    """Return the requests that the kubelet may see. The chart's admission policy adds tokens only in some namespaces."""
    if not inventory.has_tokens or (is_stored and not requested_tokens(pod)):
        return [requests]
    if is_requested := bool(requested_tokens(pod)):
        counts = {each.name: n.value() for each in pod.containers if (n := each.resources.limits.get(CPU_TOKENS))}
    else:
        counts = _count_added_tokens(managers, pod, requests)
    names = [each.name for each in pod.containers]
    tokens = [
        DeviceRequest(each.name, CPU_TOKENS, counts[each.name], each.kind)
        for each in pod.containers
        if counts.get(each.name)
    ]
    # Tokens come first, so that their many selections do not use up _MAX_CHOICES before the devices are varied.
    both = sorted((*tokens, *requests), key=lambda each: names.index(each.container))
    return [both] if is_requested or not tokens else [both, requests]


def _count_added_tokens(managers: Managers, pod: Pod, requests: Sequence[DeviceRequest]) -> dict[str, int]:
    """Return what charts/pinfold/templates/cpu-tokens-policy.yaml adds to each container. It knows no topology scope."""
    equipped = [request.container for request in requests if request.kind is not ContainerKind.INIT]
    if not equipped or exclusive_requests(pod, managers.gates).qos is not QOSClass.GUARANTEED:
        return {}
    cpus = {container.name: exclusive_cpus(container) for container in pod.containers}
    receivers = [container.name for container in pod.containers if container.kind is not ContainerKind.INIT]
    if pod.resources is not None and pod_level_resources_set(pod):
        cpus = dict.fromkeys(cpus, exclusive_cpus(Container(pod.name, resources=pod.resources)))
        receivers = equipped[:1]
    counts = {name: cpus[name] for name in receivers}
    reused = sum(counts.get(container.name, 0) for container in pod.containers if container.kind is ContainerKind.APP)
    for request in requests:
        if request.kind is ContainerKind.INIT:
            counts[request.container] = min(cpus[request.container], reused)
    return counts


def _with_tokens(managers: Managers, state: State, inventory: DeviceInventory) -> DeviceInventory:
    """Return the inventory as the kubelet sees it, with the CPU tokens as one more resource."""
    if not inventory.has_tokens:
        return inventory
    every, free = (
        tuple(1 << node for node, amount in amounts.items() for _ in range(amount))
        for amounts in (managers.numa_cpu_capacities, count_free_tokens(managers, state))
    )
    free += (0,) * len(every)  # a policy that admits an unaligned pod assigns tokens without a NUMA node
    return replace(
        inventory, allocatable={**inventory.allocatable, CPU_TOKENS: every}, free={**inventory.free, CPU_TOKENS: free}
    )


def _list_distinct(choices: Iterable[_Assignment | None]) -> list[_Assignment]:
    distinct: list[_Assignment] = []
    for choice in choices:
        if choice is not None and choice not in distinct:
            distinct.append(choice)
    return distinct


def _kubelet_choices(
    managers: Managers, state: State, requests: Sequence[DeviceRequest], inventory: DeviceInventory
) -> Iterator[_Assignment | None]:
    """Yield each assignment that the kubelet may make, and None for each choice after which it rejects the pod."""
    machine = managers.machine
    policy = TopologyPolicy(TopologyPolicyName(inventory.kubelet_policy or TopologyPolicyName.NONE))
    is_pod_scope = inventory.kubelet_scope == TopologyScope.POD
    merges_again = not is_pod_scope and policy.name is not TopologyPolicyName.NONE

    def assign(
        index: int, left: DeviceInventory, reusable: DeviceNodes, affinity: NodeMask
    ) -> Iterator[_Assignment | None]:
        """reusable: the devices of earlier init containers. `left` counts them as free."""
        if index == len(requests):
            yield {}
            return
        container, resource, amount, kind = requests[index]
        if index == 0 or (merges_again and requests[index - 1].container != container):
            totals = _totals([each for each in requests if is_pod_scope or each.container == container])
            hints = {
                name: free_device_hints(
                    machine.numa_mask, left.free[name], left.allocatable[name], total, reusable.get(name, ())
                )
                for name, total in totals.items()
            }
            merged = merge(machine.numa_mask, machine.distances, policy, [hints])
            if not merged.admit:
                yield None
                return
            affinity = merged.best.affinity or 0
        own = reusable.get(resource, ())
        selections = _select_in_order(own, subtract_devices(left.free[resource], own), affinity, amount)
        if resource == CPU_TOKENS and not (merges_again and _can_tokens_affect_others(policy, requests[index:])):
            selections = islice(selections, 1)
        for selected in selections:
            unused = subtract_devices(own, selected)
            if kind is ContainerKind.INIT:
                yield from assign(
                    index + 1, left, {**reusable, resource: combine_devices((unused, selected))}, affinity
                )
                continue
            held = {resource: selected}
            for rest in assign(index + 1, left.without([held]), {**reusable, resource: unused}, affinity):
                if rest is None or resource == CPU_TOKENS:
                    yield rest
                else:
                    yield {**rest, container: {**rest.get(container, {}), **held}}

    return assign(0, _with_tokens(managers, state, inventory), {}, 0)


def _can_tokens_affect_others(policy: TopologyPolicy, requests: Sequence[DeviceRequest]) -> bool:
    """Return whether the tokens of the first container can change the devices of a later one, or get it rejected."""
    later = {request.resource for request in requests if request.container != requests[0].container}
    return CPU_TOKENS in later and (policy.name.is_strict or len(later) > 1)


def _select_in_order(
    reusable: Sequence[NodeMask], free: Sequence[NodeMask], affinity: NodeMask, amount: int
) -> Iterator[CountedDevices]:
    """Yield every way to take the reusable devices, then those within the affinity, then those of any NUMA node, then others."""
    near = select_devices(free, affinity)
    local = select_devices(free, -1) if affinity else free
    forced: Sequence[NodeMask] = ()
    for pool in (reusable, near, subtract_devices(local, near), subtract_devices(free, local)):
        if len(forced) + len(pool) >= amount:
            for selected in _selections(count_by_nodes(pool).most_common(), amount - len(forced)):
                yield combine_devices((forced, selected))
            return
        forced = combine_devices((forced, pool))


def _selections(groups: Sequence[tuple[NodeMask, int]], amount: int) -> Iterator[CountedDevices]:
    """Yield every way to select `amount` devices from groups of equal devices, given as (NUMA nodes, size).

    The selections from a single group come first.
    """

    def mixed(rest: Sequence[tuple[NodeMask, int]], needed: int) -> Iterator[dict[NodeMask, int]]:
        if not needed:
            yield {}
        elif sum(size for _, size in rest) >= needed:
            mask, size = rest[0]
            for taken in range(min(size, needed), -1, -1):
                yield from ({mask: taken, **each} for each in mixed(rest[1:], needed - taken))

    yield from (CountedDevices({mask: amount}) for mask, size in sorted(groups) if size >= amount)
    yield from (each for each in map(CountedDevices, mixed(groups, amount)) if len(each.counts) > 1)
