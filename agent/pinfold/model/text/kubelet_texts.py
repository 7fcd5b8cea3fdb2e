"""Writes the kubelet's rejection texts as sentences for people.

JSON, Events, reports and the checkpoint keep the kubelet's texts. A text can also come from a real kubelet, or from another
release of the agent, so it is the only record of the amounts. They are read from it when it is shown.
"""

import re
from collections.abc import Callable

from pinfold.model.text.byte_sizes import format_bytes, format_compared_bytes
from pinfold.model.text.plurals import format_count

_AMOUNT = r"(\d{1,30})"
_ROUNDED = r"(?: \([\d.]+ \w*B\))?"
_NUMA_NODE = re.compile(rf"NUMA node (\d+) has {_AMOUNT}{_ROUNDED} of \d+ (?:assignable CPUs|allocatable bytes) free")
_OTHER_NODES = re.compile(rf"(\d+ more nodes?) ha(?:s|ve) {_AMOUNT}{_ROUNDED} free")
_ALLOCATE_FAILED = re.compile(r"Allocate failed due to (.*?), which is unexpected")
_POD_LEVEL = "Pod Scope pod with pod-level resources failed admission"
_NOT_ENOUGH_CPUS = "not enough cpus available to satisfy request"
_CPU_COUNTS = f"requested={_AMOUNT}, available={_AMOUNT}"


def describe_cause(message: str) -> str:
    """Return a rejection's message without the kubelet's wording for an AllocationError.

    The kubelet calls a full node "unexpected". For a pod that is only unplaced, or only simulated, that is an ordinary result.
    """
    return _ALLOCATE_FAILED.sub(r"\1", message)


def write_sentences(message: str) -> str:
    """Return a message with a sentence in place of each kubelet text. Everything else is unchanged.

    >>> write_sentences("Node didn't have enough resource: cpu, requested: 14000, used: 19000, capacity: 31000")
    'needs 14 CPUs, but other pods request 19 of 31'
    """
    if not message:  # as for most of a cluster's pods
        return message
    message = describe_cause(message)
    for pattern, sentence in _SENTENCES:
        message = re.sub(pattern, sentence, message)
    return message


def _format_amounts(resource: str, *amounts: str) -> list[str]:
    """Format millicores, bytes or counts that are compared. The first amount names the resource."""
    counts = [int(amount) for amount in amounts]
    if resource == "cpu":
        texts = [f"{count / 1000:.3f}".rstrip("0").removesuffix(".") for count in counts]
        unit = "CPU" if counts[0] == 1000 else "CPUs"
    elif resource in ("memory", "ephemeral-storage") or resource.startswith("hugepages-"):
        texts, unit = format_compared_bytes(counts), f"of {resource}"
    else:
        texts, unit = list(amounts), resource
    return [f"{texts[0]} {unit}", *texts[1:]]


def _describe_full_node(match: re.Match[str]) -> str:
    requested, used, capacity = _format_amounts(*match.groups())
    if match[1] == "pods":
        return f"the node has reached its limit of {format_count(int(capacity), 'pod')}"
    if not int(match[3]):
        return f"needs {requested}, but the node has {capacity} for pods"
    return f"needs {requested}, but other pods request {used} of {capacity}"


def _describe_small_node(match: re.Match[str]) -> str:
    requested, capacity = _format_amounts(*match.groups())
    return f"needs {requested}, but the node has {capacity} for pods"


def _describe_free_cpus(requested: str, free: str) -> str:
    return f"needs {format_count(int(requested), 'exclusive CPU')}; {format_count(int(free), 'is', 'are')} free"


def _describe_numa_nodes(match: re.Match[str]) -> str:
    resource, requested, nodes = match[1], int(match[2]), match[3]
    show: Callable[[int], str] = format_bytes
    needed = f"{format_bytes(requested)} of {resource}"
    if resource == "cpu":
        show, needed = str, format_count(requested, "exclusive CPU")
    free = [f"{show(int(amount))} on NUMA {node}" for node, amount in _NUMA_NODE.findall(nodes)]
    free += [f"{show(int(amount))} on {others}" for others, amount in _OTHER_NODES.findall(nodes)]
    return f"needs {needed} (free: {', '.join(free)})"


def _describe_hugepages(match: re.Match[str]) -> str:
    requested, free = _format_amounts(*match.groups())
    return f"needs {requested}, but the kernel has {free} free"


# Applied in this order, so a special case precedes its general form.
_SENTENCES: tuple[tuple[str, str | Callable[[re.Match[str]], str]], ...] = (
    (
        rf"Node didn't have enough resource: (\S+), requested: {_AMOUNT}, used: {_AMOUNT}, capacity: {_AMOUNT}",
        _describe_full_node,
    ),
    (rf"Node didn't have enough capacity: (\S+), requested: {_AMOUNT}, capacity: {_AMOUNT}", _describe_small_node),
    # A resize's text counts only the added CPUs, and is followed by what the pod lacks.
    (rf"{_NOT_ENOUGH_CPUS}: {_CPU_COUNTS}(?=.*; lacks )", "too few CPUs are free"),
    (
        rf"{_NOT_ENOUGH_CPUS}: (?:{_CPU_COUNTS}; in total: )?{_CPU_COUNTS}",
        lambda match: _describe_free_cpus(match[3], match[4]),
    ),
    (r"SMT Alignment Error: not enough free physical CPUs: [^;]*(?=.*; lacks )", "too few whole cores are free"),
    (
        (
            rf"SMT Alignment Error: not enough free physical CPUs: available physical CPUs = {_AMOUNT}, "
            rf"requested CPUs = {_AMOUNT}, CPUs per core = \d+"
        ),
        lambda match: f"{_describe_free_cpus(match[2], match[1])} in cores without a reserved CPU",
    ),
    (
        r"SMT Alignment Error: requested (\d+) cpus not multiple cpus per core = (\d+)",
        r"needs whole cores of \2 CPUs each, but requests \1",
    ),
    (
        r"SMT Alignment Error: requested (\d+) cpus cannot be made of whole cores, ",
        r"whole cores do not add up to a request of \1: ",
    ),
    (rf"{_POD_LEVEL} under pod-scope topology manager: (?=pod rejected)", ""),
    (
        r"pod rejected, sum of exclusive container (\S+) requests equals pod budget, leaving no \S+ for shared containers",
        r"the exclusive containers take all of the pod's \1, and leave none for its other containers",
    ),
    (
        r"pod rejected, pod has shared init containers but no (\S+?)s? available for them",
        r"the exclusive sidecars take all of the pod's \1, and leave none for its init containers",
    ),
    (
        (
            r"Resources cannot be allocated with Topology locality"
            rf"|{_POD_LEVEL} (?:under pod-scope|with a container-level) topology manager"
        ),
        "cannot be NUMA-aligned",
    ),
    (
        rf"(?<!\S)(\S+): requested {_AMOUNT}{_ROUNDED}; ((?:(?:, )?(?:{_NUMA_NODE.pattern}|{_OTHER_NODES.pattern}))+)",
        _describe_numa_nodes,
    ),
    (
        (
            r"\[memorymanager\] failed to (?:find NUMA nodes to extend the current topology hint"
            r"|get the default NUMA affinity, no NUMA nodes with enough memory is available)"
        ),
        "no usable set of NUMA nodes has enough free memory",
    ),
    (
        r"\[memorymanager\] failed to find the (?:default|extended) preferred hint",
        "the memory would span more NUMA nodes than its size needs",
    ),
    (
        r"\[memorymanager\] preferred hint violates NUMA node allocation",
        "the memory needs a NUMA node that already serves a different memory group",
    ),
    (r"\[memorymanager\] ", ""),
    (
        rf"(?:not enough free hugepages, )?(hugepages-\w+): requested={_AMOUNT}, actually free={_AMOUNT}",
        _describe_hugepages,
    ),
    (
        r'Resize is infeasible for Guaranteed Pods alongside CPU Manager policy "static"',
        "this node does not resize the CPUs of Guaranteed pods",
    ),
    (
        r'Resize is infeasible for Guaranteed Pods alongside Memory Manager policy "Static"',
        "this node does not resize the memory of Guaranteed pods",
    ),
)
