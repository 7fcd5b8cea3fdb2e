"""Renders the text of `pinfold explain`: the verdict or the pod's state, what would fit, and the details."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from pinfold.explain.display.size_changes import WHOLE_POD, describe_size_changes
from pinfold.explain.rules.derivation import Derivation, NUMAReport, aligned_nodes
from pinfold.explain.rules.pod_state import DEGRADED, RESIZE, Condition, PodState
from pinfold.explain.rules.sharing_reasons import SharedPoolCause, SharingReason
from pinfold.model.cpuset import union_of
from pinfold.model.state import Grants
from pinfold.model.text.byte_sizes import format_bytes, format_compared_bytes
from pinfold.model.text.plurals import format_count, format_cpus, join_names, replace_cores_with_cpus
from pinfold.model.text.verdicts import format_cause
from pinfold.policies.allocation.container_resources import placements
from pinfold.policies.allocation.shared_cpus import SpecialCPUs
from pinfold.policies.differences import RESIZE_REASONS
from pinfold.policies.go_text import print_bytes
from pinfold.policies.managers import Managers
from pinfold.policies.node_fit import in_words
from pinfold.policies.topologymanager.hints import CapacityHints, Hint, ResourceHints
from pinfold.policies.topologymanager.providers import enumerate_hints
from pinfold.support.display.table import format_core_types

_LISTED_NODES = 4  # with more NUMA nodes, hints are summarized instead of listed
_LISTED_HINTS = 6
_LISTED_PODS = 3
_NO_STATE = PodState()


def render_explanation(
    derivation: Derivation,
    grants: Grants,
    managers: Managers,
    kind: str = "Pod",
    outcome: str = "",
    core_types: Mapping[str, Mapping[str, str]] | None = None,
    *,
    brief: bool = False,
    part: str = "",
    state: PodState = _NO_STATE,
) -> Iterator[str]:
    """Yield the lines of the text output of `pinfold explain`.

    grants: the node's allocations after the admission decision.
    outcome: the text to show in the heading instead of "admitted" or "rejected".
    core_types: the CPUs of each core type, by container.
    brief: if a resource is lacking, omit the others. List the pods that hold a resource only if it is lacking, and only a few
        of the pods that could make room.
    part: the path of the pod's template, if the heading needs it.
    state: that of a pod of the node. Its conditions replace "admitted", and their reasons follow the heading.
    """
    outcome = outcome or ", ".join(_describe_condition(each, state) for each in state.conditions)
    pod, outcome = derivation.pod, outcome or ("admitted" if derivation.admitted else "rejected")
    subject = f"{kind.lower()} {pod.namespaced_name} {part}".rstrip()
    yield f"{subject}  {derivation.exclusive_requests.qos}, {outcome}"
    if derivation.admitted and derivation.reason:
        yield f"  unplaced: {derivation.reason}: {format_cause(derivation.message)}"
    yield from (f"  {format_cause(each.note)}" for each in state.conditions if each.note not in ("", each.name))
    yield from _render_what_would_fit(derivation, brief=brief)
    if state.is_waiting:
        yield from (f"  {container.name}  waits to start" for container in pod.containers)
    elif derivation.admitted:
        for placed in placements(grants, pod, managers.gates, SpecialCPUs.of(managers)):
            memory = "".join(
                f"  {block.type} {_format_amount(block.type, block.size)} on {aligned_nodes(block.nodes)}"
                for block in placed.memory
            )
            types = core_types and core_types.get(placed.container)
            cores = f"  cores: {format_core_types(types)}" if types else ""
            yield f"  {placed.container}  {format_cpus(placed.cpus)} ({placed.isolation.words}){cores}{memory}"
        yield from _render_shared_pool_reasons(derivation.shared)
    else:
        yield f"  {derivation.reason}: {format_cause(derivation.message)}"
    if derivation.hint:
        yield f"  hint: {replace_cores_with_cpus(derivation.hint)}"
    if derivation.reason or not state.conditions:  # otherwise the rule would only say that the pod fits
        yield f"  rule: {derivation.rule}"
    lacking = _find_lacking_resources(derivation)
    for report in derivation.resources:
        if brief and lacking and report.resource not in lacking:
            continue
        with_owners = not brief or report.resource in lacking
        held, asked = state.sizes.get(report.resource, (report.asked, report.asked))
        has = f", and has {_format_amount(report.resource, held)}" if held != asked else ""
        yield f"  {report.resource}: {_describe_request(report.resource, asked)}{has}"
        for node in [each for each in report.nodes if each.capacity or each.held] or report.nodes:
            yield f"    NUMA {node.node}: {_describe_numa_node(report.resource, node, with_owners=with_owners)}"
    for step in derivation.merges:
        best, there = step.merged.best, derivation.cpu_nodes.get(step.container, 0)
        elsewhere = best.affinity is not None and there & ~best.affinity
        note = f"; its CPUs are on {aligned_nodes(there)}" if elsewhere else ""
        yield f"  alignment of {step.container or 'the pod'}: {_describe_hint(best)}{note}"
        for considered in step.merged.considered:
            if considered.resource:
                yield f"    {considered.resource} hints: {_describe_hints(considered.hints)}"
    if not derivation.exact:
        yield "  the hint search reached its work limit: the result is valid, but may not be optimal"


def _describe_condition(condition: Condition, state: PodState) -> str:
    """Describe a condition for the heading, as in "resize deferred (cpu 6 -> 15)"."""
    record, changes = state.record, []
    if record is None or condition.kind not in (RESIZE, DEGRADED):
        return condition.name
    if condition.kind == RESIZE:
        for container, text in describe_size_changes(record, "->").items():
            is_whole_pod = container == WHOLE_POD or (len(record.pod.containers) == 1 and record.pod.resources is None)
            changes.append(text if is_whole_pod else f"{container}: {text}")
        return f"{condition.name} ({'; '.join(changes)})" if changes else condition.name
    if condition.detail in RESIZE_REASONS and record.resize.desired is None:  # the kubelet has completed the resize
        for resource, amounts in state.sizes.items():
            old, new = map(str, amounts) if resource == "cpu" else format_compared_bytes(amounts)
            changes.append(f"{resource} {old} -> {new}")
    resize = f", resize not pinned ({', '.join(changes)})" if changes else ""
    return f"{condition.name} ({condition.detail}){resize}"


def _render_what_would_fit(derivation: Derivation, *, brief: bool) -> Iterator[str]:
    if derivation.nearest is not None:
        near = derivation.nearest
        who = f"container {near.container}" if near.container else "the pod"
        fits, asked = (
            _format_manifest_quantity(near.resource, near.fits),
            _format_manifest_quantity(near.resource, near.asked),
        )
        yield f"  would fit: {near.resource} {fits} instead of {asked} for {who}"
    if pods := derivation.pods_in_the_way:
        yield f"  would fit after deleting any one of: {join_names(pods, _LISTED_PODS if brief else len(pods))}"
    if derivation.all_in_the_way:
        yield f"  would fit after deleting all of: {', '.join(derivation.all_in_the_way)}"


def _find_lacking_resources(derivation: Derivation) -> Collection[str]:
    """Return the resources that keep the pod from its allocation.

    If each one fits on some NUMA node, but other pods are in the way, they are lacking together.
    """
    if derivation.admitted and not derivation.reason:
        return ()
    asked = [each for each in derivation.resources if each.asked]
    lacking = {each.resource for each in asked if all(node.free < each.asked for node in each.nodes)}
    lacking |= {derivation.nearest.resource} if derivation.nearest is not None else set()
    is_blocked = derivation.pods_in_the_way or derivation.all_in_the_way
    return lacking or [each.resource for each in asked if is_blocked]


def _render_shared_pool_reasons(reasons_by_container: Mapping[str, SharingReason]) -> Iterator[str]:
    """Yield the reasons why containers have no exclusive CPUs, grouping the containers that have the same reason."""
    containers: dict[tuple[str, str], list[str]] = {}
    for name, reason in reasons_by_container.items():
        if reason.cause is not SharedPoolCause.NO_ROOM:  # shown as `unplaced`
            label = "for exclusive CPUs" if reason.is_optional else "to fix"
            containers.setdefault((reason.message, reason.advice and f"{label}: {reason.advice}"), []).append(name)
    for (message, advice), names in containers.items():
        yield f"  no exclusive CPUs for {', '.join(names)}: {message}"
        if advice:
            yield f"    {advice}"
        if pinnable := [name for name in names if reasons_by_container[name].pod_resources]:
            yield from _render_pod_resources(", ".join(pinnable), reasons_by_container[pinnable[0]])


def _render_pod_resources(names: str, reason: SharingReason) -> Iterator[str]:
    amounts = ", ".join(f'{name}: "{amount}"' for name, amount in (reason.pod_resources or {}).items())
    step = reason.pod_resources_step and f"{reason.pod_resources_step}, and "
    yield f"    or, to pin {names} without changing a container, {step}create the pod with this spec.resources:"
    yield "      resources:"
    yield f"        requests: {{{amounts}}}"
    yield f"        limits: {{{amounts}}}"


def _format_amount(resource: str, amount: int) -> str:
    return in_words("cpu", amount) if resource == "cpu" else format_bytes(amount)


def _format_manifest_quantity(resource: str, amount: int) -> str:
    """Format an amount as it would be written in a manifest."""
    return str(amount) if resource == "cpu" else print_bytes(amount)


def _describe_request(resource: str, amount: int) -> str:
    if not amount:
        return "no exclusive allocation requested"
    if resource == "cpu":
        return f"requests {format_count(amount, 'exclusive CPU')}"
    return f"requests {format_bytes(amount)}"


def _describe_numa_node(resource: str, node: NUMAReport, *, with_owners: bool) -> str:
    """Describe the free and allocated amounts of one resource on a NUMA node. Reserved amounts are not counted."""
    free = node.free_in_group or node.free
    if resource == "cpu":
        text = f"{free} of {format_count(node.capacity, 'assignable CPU')} free"
    else:
        text = f"{format_bytes(free)} of {format_bytes(node.capacity)} free"
    if node.set_aside:
        text += " for new pods"
    if node.group:
        text += f", usable only by allocations that span {aligned_nodes(node.group)}"
    if node.set_aside:
        text += f"; set aside for {_list_amounts(resource, node.set_aside)}"
    return f"{text}; allocated to {_list_amounts(resource, node.held)}" if node.held and with_owners else text


def _list_amounts(resource: str, amounts_by_pod: Mapping[str, int]) -> str:
    return ", ".join(f"{pod} ({_format_amount(resource, amount)})" for pod, amount in sorted(amounts_by_pod.items()))


def _describe_hint(hint: Hint) -> str:
    return f"{aligned_nodes(hint.affinity)}{'' if hint.preferred else ', not preferred'}"


def _describe_hints(hints: ResourceHints) -> str:
    """Describe the topology hints of one resource, preferred hints first."""
    if hints is None:
        return "any NUMA node"
    if isinstance(hints, CapacityHints):
        if (hints.nodes | union_of(hints.others)).bit_count() > _LISTED_NODES:
            return (
                f"{_describe_capacity_hints(hints)}{_describe_extra_topology_hints(hints)}"
                if hints.is_open() or hints.others
                else "none"
            )
        hints = enumerate_hints(hints)
    preferred = [f"{aligned_nodes(hint.affinity)} (preferred)" for hint in hints if hint.preferred]
    others = [f"{aligned_nodes(hint.affinity)} (not preferred)" for hint in hints if not hint.preferred]
    return ", ".join(map(_join_hints, filter(None, (preferred, others)))) or "none"


def _describe_capacity_hints(hints: CapacityHints) -> str:
    required = f" including {aligned_nodes(hints.required)}" if hints.required else ""
    size = format_count(hints.preferred_size, "node")
    return f"subsets of {aligned_nodes(hints.nodes)}{required} (preferred size: {size})"


def _describe_extra_topology_hints(hints: CapacityHints) -> str:
    return f", {_join_hints([aligned_nodes(mask) for mask in hints.others])}" if hints.others else ""


def _join_hints(hints: Sequence[str]) -> str:
    return join_names(hints, _LISTED_HINTS)
