"""`pinfold podresources`: queries the PodResources API as a monitoring agent does."""

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
lazy from dataclasses import replace

import click

from pinfold.commands.common.agent_discovery import find_podresources_socket
from pinfold.commands.common.group import CommandGroup
from pinfold.commands.common.options import DetectedOption, add_namespace_option, require_finite
from pinfold.support.output import add_output_option, print_result, terminal_width
lazy from pinfold.model.text.byte_sizes import format_bytes
lazy from pinfold.model.text.plurals import join_names
lazy from pinfold.podresources.client import (
    PodNotFoundError,
    PodResourcesResponses,
    explain_missing_cpus,
    explain_missing_memory,
    memory_numa_nodes,
    parse_cpu_ids,
    query,
)
lazy from pinfold.pods.formats.pod_names import full_names
lazy from pinfold.proto import podresources_v1_pb2 as v1
lazy from pinfold.support.display.table import TableLayout, table_lines

_MAX_LISTED = 5  # maximum number of containers listed per reason; -o json includes all


@click.group(cls=CommandGroup)
def command() -> None:
    """Query the PodResources API as a monitoring agent does.

    \b
    Example:
      pinfold podresources check
    """


@command.command()
@click.argument("pod", required=False)
@add_namespace_option
@click.option(
    "--socket",
    "path",
    type=click.Path(path_type=Path, readable=False),
    cls=DetectedOption,
    default=find_podresources_socket,
    help="The PodResources socket of pinfold or of a kubelet.  [default: auto-detected]",
)
@add_output_option("wide")
@click.option(
    "--timeout",
    type=click.FloatRange(min=0.1),
    callback=require_finite,
    default=5.0,
    show_default=True,
    help="Timeout for each call, in seconds.",
)
def check(pod: str | None, namespace: str | None, path: Path, output: str, timeout: float) -> None:
    """Show what a PodResources client receives, and explain empty fields.

    POD is NAME, pod/NAME or NAMESPACE/NAME. If it is omitted, all pods are shown. The exit status is 1 if the pod is not
    found or not active.

    \b
    Examples:
      pinfold podresources check
      pinfold podresources check team-a/trainer
      pinfold podresources check --socket /var/lib/kubelet/pod-resources/kubelet.sock -o json
    """
    seen = _query_pods(path, pod, namespace, timeout)
    print_result(
        output,
        {"socket": str(path), **_encode_responses(seen)},
        _format_resources_text(path, seen, terminal_width(output)),
    )


def _query_pods(socket_path: Path, pod: str | None, namespace: str | None, timeout: float) -> PodResourcesResponses:
    """Query one pod, the pods of one namespace, or all pods."""
    if pod is None:
        seen = query(socket_path, None, timeout)
        found = tuple(each for each in seen.found if namespace in (None, each.namespace))
        return replace(seen, found=found)
    *others, last = (name.partition("/") for name in full_names(pod, namespace))
    for space, _, name in others:
        with contextlib.suppress(PodNotFoundError):
            return query(socket_path, (space, name), timeout)
    return query(socket_path, (last[0], last[2]), timeout)


def _format_resources_text(
    socket_path: Path, responses: PodResourcesResponses, width: int | None = None
) -> Iterator[str]:
    allocatable = responses.allocatable
    yield f"{socket_path}: connected"
    rows = [("CPUs", str(parse_cpu_ids(allocatable.cpu_ids)) or "none (CPU policy none)", "")]
    rows += [(each.memory_type, format_bytes(each.size), str(memory_numa_nodes(each))) for each in allocatable.memory]
    rows += [
        (each.resource_name, " ".join(each.device_ids), _format_device_numa_nodes(each)) for each in allocatable.devices
    ]
    yield from table_lines(("ALLOCATABLE", "AMOUNT", "NUMA"), rows, width=width)
    yield ""
    if not responses.found:
        yield "no active pods"
        return
    parts = [(pod, part) for pod in responses.found for part in _list_pod_and_container_resources(pod)]
    yield from table_lines(
        ("POD", "CONTAINER", "CPUS", "MEMORY", "DEVICES"),
        [
            (
                f"{pod.namespace}/{pod.name}",
                part.name or "(pod)",
                str(parse_cpu_ids(part.cpu_ids)),
                ", ".join(map(_format_memory_block, part.memory)),
                ", ".join(map(_format_device, part.devices)),
            )
            for pod, part in parts
        ],
        width=width,
        layout=TableLayout(optional=("MEMORY",), names=("POD", "CONTAINER")),
    )
    yield from _explain_empty_fields(responses)


def _list_pod_and_container_resources(pod: v1.PodResources) -> Iterator[v1.ContainerResources]:
    """Yield one entry per table row: the pod itself if it has a pod-level allocation, then its containers."""
    if pod.cpu_ids or pod.memory:
        yield v1.ContainerResources(cpu_ids=pod.cpu_ids, memory=pod.memory)
    yield from pod.containers or [v1.ContainerResources(name="none")]


def _explain_empty_fields(responses: PodResourcesResponses) -> Iterator[str]:
    """Explain why the response has no CPUs or memory for some containers. Yield one line per reason, with the container names."""
    reasons: dict[str, list[str]] = {}
    for pod in responses.found:
        for container in pod.containers:
            for reason in (
                explain_missing_cpus(pod, container, responses.allocatable),
                explain_missing_memory(pod, container, responses.allocatable),
            ):
                if reason:
                    reasons.setdefault(reason, []).append(f"{pod.namespace}/{pod.name} {container.name}")
    for reason, names in reasons.items():
        yield f"{join_names(names, _MAX_LISTED)}: {reason}"


def _format_memory_block(memory: v1.ContainerMemory) -> str:
    kind = "" if memory.memory_type == "memory" else f"{memory.memory_type} "
    return f"{kind}{format_bytes(memory.size)} on NUMA {memory_numa_nodes(memory)}"


def _format_device(device: v1.ContainerDevices) -> str:
    nodes = _format_device_numa_nodes(device)
    return f"{device.resource_name} {' '.join(device.device_ids)}" + (f" on NUMA {nodes}" if nodes else "")


def _format_device_numa_nodes(device: v1.ContainerDevices) -> str:
    return ",".join(str(node.ID) for node in device.topology.nodes)


def _encode_responses(responses: PodResourcesResponses) -> Mapping[str, Any]:
    return {
        "allocatable": {
            "cpus": str(parse_cpu_ids(responses.allocatable.cpu_ids)),
            "memory": list(map(_encode_memory_block, responses.allocatable.memory)),
            "devices": list(map(_encode_device, responses.allocatable.devices)),
        },
        "pods": [
            {
                "namespace": pod.namespace,
                "name": pod.name,
                "cpus": str(parse_cpu_ids(pod.cpu_ids)),
                "memory": list(map(_encode_memory_block, pod.memory)),
                "containers": [_encode_container(pod, container, responses) for container in pod.containers],
            }
            for pod in responses.found
        ],
    }


def _encode_container(
    pod: v1.PodResources, container: v1.ContainerResources, responses: PodResourcesResponses
) -> Mapping[str, Any]:
    return {
        "name": container.name,
        "cpus": str(parse_cpu_ids(container.cpu_ids)),
        "why_no_cpus": explain_missing_cpus(pod, container, responses.allocatable),
        "memory": list(map(_encode_memory_block, container.memory)),
        "why_no_memory": explain_missing_memory(pod, container, responses.allocatable),
        "devices": list(map(_encode_device, container.devices)),
    }


def _encode_memory_block(memory: v1.ContainerMemory) -> Mapping[str, Any]:
    return {"type": memory.memory_type, "bytes": memory.size, "numa": str(memory_numa_nodes(memory))}


def _encode_device(device: v1.ContainerDevices) -> Mapping[str, Any]:
    nodes = [node.ID for node in device.topology.nodes]
    return {"resource": device.resource_name, "ids": list(device.device_ids), "numa": nodes}
