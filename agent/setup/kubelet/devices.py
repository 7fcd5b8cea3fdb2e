"""Locates the kubelet's device assignments, and checks that its settings keep devices beside their CPUs.

The agent, `doctor` and the migration commands use this module. `agent.daemon.devices` tracks the assignments.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from agent.config.kubelet.locate import POD_RESOURCES_SOCKET, SETTINGS_HINT, Kubelet
from agent.config.kubelet.units import path_exists
from agent.config.schema import POLICIES, Config
from agent.errors import AgentError
from agent.model.machine import Machine
from agent.model.podresources import DeviceNodes
from agent.process.own_pod import hint_for_deployment

NOT_READ = "podResources.upstream is null, so the kubelet's devices are not read"
_COST = "up to half of the pods that the static CPU policy aligns with their devices are not aligned"
_GUIDE = "see `pinfold docs devices`"


class DeviceAlignmentError(AgentError):
    """The configuration lets a pod's devices and CPUs end up on different NUMA nodes."""


def upstream_socket(config: Config, kubelet: Kubelet) -> Path:
    """Return the kubelet's PodResources socket: the configured one, or the one in the kubelet's root directory."""
    section = config.podResources.upstream
    if section is not None and "socket" in section.model_fields_set:
        return Path(section.socket)
    is_discovered = "kubeletRoot" not in config.node.model_fields_set and path_exists(kubelet.directory)
    return Path(kubelet.directory if is_discovered else config.node.kubeletRoot, POD_RESOURCES_SOCKET)


def kubelet_topology(kubelet: Kubelet) -> tuple[str, str]:
    """Return the kubelet's topologyManagerPolicy and topologyManagerScope; both are empty if they are unknown."""
    if kubelet.settings is None:
        return "", ""
    policy = kubelet.settings.values.get("topologyManagerPolicy") or "none"
    if policy not in POLICIES["topologyManagerPolicy"]:
        return "", ""
    return str(policy), "pod" if kubelet.settings.values.get("topologyManagerScope") == "pod" else "container"


def read_allocatable_devices(config: Config, kubelet: Kubelet) -> DeviceNodes:
    """Request the node's devices from the kubelet. Raises UpstreamError."""
    from agent.serve.podresources_upstream import read_allocatable

    section = config.upstream
    return read_allocatable(upstream_socket(config, kubelet), section.timeoutSeconds if section is not None else 2.0)


def check_device_alignment(
    config: Config, kubelet: Kubelet, allocatable: DeviceNodes | None
) -> Iterator[DeviceAlignmentError]:
    """Yield each way in which this node aligns CPUs with devices less reliably than a kubelet with the static policy.

    Call it only for a machine with several NUMA nodes.

    allocatable: the node's devices; None if they are unknown.
    """
    ours, theirs = (config.topologyManagerPolicy, config.topologyManagerScope), kubelet_topology(kubelet)
    settings = f"topologyManagerPolicy: {ours[0]} and topologyManagerScope: {ours[1]}"
    if config.devicePlugin is not None and not theirs[0]:
        yield DeviceAlignmentError(
            f"cannot check that the kubelet has {settings}, which the device plugin needs", hint=SETTINGS_HINT
        )
    elif config.devicePlugin is not None and theirs != ours:
        yield DeviceAlignmentError(
            f"the kubelet has topologyManagerPolicy: {theirs[0]} and topologyManagerScope: {theirs[1]}, so the device "
            "plugin does not make it choose the NUMA nodes that pinfold would choose",
            hint=f"set {settings} in the kubelet config, then restart the kubelet",
        )
    local = {name: set(masks) - {0} for name, masks in (allocatable or {}).items() if any(masks)}
    if allocatable is not None and not local:
        return
    names = ", ".join(local) or "devices, such as GPUs or SR-IOV functions"
    if ours[0] == "none":
        if local or theirs[0] not in ("", "none"):
            yield DeviceAlignmentError(
                f"pinfold's topologyManagerPolicy is none, so CPUs are not aligned with {names}",
                hint=f"set topologyManagerPolicy in pinfold's configuration; {_GUIDE}",
            )
    elif config.upstream is None and config.sources.has_kubelet_source:
        yield DeviceAlignmentError(f"{NOT_READ}, and CPUs are not aligned with {names}", hint="remove that key")
    elif config.devicePlugin is None and (allocatable is None or any(len(masks) > 1 for masks in local.values())):
        effect = "be misaligned" if ours[0] == "best-effort" else "be unplaced"
        enable = hint_for_deployment(on_host="set devicePlugin: {}", in_pod="set the chart value devicePlugin.enabled")
        yield DeviceAlignmentError(
            f"with cpuManagerPolicy none, the kubelet chooses {names} without knowing where CPUs are free, "
            f"so a pod can {effect} although another NUMA node has both; without the device plugin, {_COST}",
            hint=f"{enable}; {'keep' if theirs == ours else 'set'} {settings} in the kubelet config; {_GUIDE}",
        )


def migration_warnings(config: Config, kubelet: Kubelet, machine: Machine) -> Iterator[str]:
    """Yield what a migration from this kubelet would lose for pods with devices, and what to enable.

    Each line is a warning, or a note if it is unknown whether the node has devices.
    """
    if machine.numa_mask.bit_count() < 2 or kubelet_topology(kubelet)[0] == "none":
        return
    allocatable = None
    with suppress(AgentError):  # the kubelet may be stopped already
        allocatable = read_allocatable_devices(config, kubelet)
    for problem in check_device_alignment(config, kubelet, allocatable):
        yield f"{'note' if allocatable is None else 'warning'}: {problem} ({problem.hint})"
