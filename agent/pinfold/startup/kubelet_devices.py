"""Locates the kubelet's device assignments, and checks that its settings keep devices beside their CPUs.

The agent, `doctor` and the migration commands use this module. `pinfold.daemon.observe.devices` tracks the assignments.
"""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from pinfold.config.kubelet.locate import POD_RESOURCES_SOCKET, SETTINGS_HINT, Kubelet
from pinfold.config.kubelet.units import path_exists
from pinfold.config.resolve.kubelet.advice import advise_kubelet_change
from pinfold.config.schema import POLICIES, Config
from pinfold.errors import AgentError
from pinfold.model.devices import DeviceNodes
from pinfold.model.token_resource import CPU_TOKENS
from pinfold.parts.device_plugin.directory import PluginDirectory
from pinfold.support.process.own_pod import hint_for_deployment
from pinfold.topology.machine import Machine
lazy from pinfold.podresources.upstream import UpstreamError, read_allocatable, request_allocatable

NOT_READ = "podResources.upstream is null, so the kubelet's devices are not read"
_COST = "up to half of the pods that the static CPU policy aligns with their devices are not aligned"
_GUIDE = "see `pinfold docs device-plugin`"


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
    return read_allocatable(upstream_socket(config, kubelet), _get_timeout_seconds(config))


def _get_timeout_seconds(config: Config) -> float:
    return 2.0 if config.upstream is None else config.upstream.timeoutSeconds


def check_device_alignment(
    config: Config, kubelet: Kubelet, allocatable: DeviceNodes | None
) -> Iterator[DeviceAlignmentError]:
    """Yield each way in which this node aligns CPUs with devices less reliably than a kubelet with the static policy.

    Call it only for a machine with several NUMA nodes.

    allocatable: the node's devices; None if they are unknown.
    """
    ours, theirs = (config.topologyManagerPolicy, config.topologyManagerScope), kubelet_topology(kubelet)
    if config.devicePlugin is not None:
        yield from _check_kubelet_topology(ours, kubelet)
    local = list_local_resources(allocatable or {})
    if allocatable is not None and not local:
        return
    names = ", ".join(local) or "devices, such as GPUs or SR-IOV functions"
    lacks_plugin = config.devicePlugin is None and (allocatable is None or needs_device_plugin(allocatable))
    if ours[0] == "none":
        if local or theirs[0] not in ("", "none"):
            yield DeviceAlignmentError(
                f"pinfold's topologyManagerPolicy is none, so CPUs are not aligned with {names}",
                hint=f"set topologyManagerPolicy in pinfold's configuration; {_GUIDE}",
            )
    elif config.upstream is None and config.sources.has_kubelet_source:
        yield DeviceAlignmentError(f"{NOT_READ}, and CPUs are not aligned with {names}", hint="remove that key")
    if lacks_plugin and (local or (ours[0] != "none" and config.upstream is not None)):
        effect = "be misaligned" if ours[0] in ("none", "best-effort") else "be unplaced"
        enable = hint_for_deployment(on_host="set devicePlugin: {}", in_pod="set the chart value devicePlugin.enabled")
        advice = _advise_topology(ours, kubelet)
        if theirs == ours and ours[0] != "none":
            advice = f"keep {_describe_settings(ours)} in the kubelet config"
        yield DeviceAlignmentError(
            f"with cpuManagerPolicy none, the kubelet chooses {names} without knowing where CPUs are free, "
            f"so a pod can {effect} although another NUMA node has both; without the device plugin, {_COST}",
            hint=f"{enable}; {advice}; {_GUIDE}",
        )
        if local:
            yield from _check_kubelet_topology(ours, kubelet)


def _check_kubelet_topology(ours: tuple[str, str], kubelet: Kubelet) -> Iterator[DeviceAlignmentError]:
    """Check that the kubelet has the topology policy and scope that the device plugin needs."""
    settings, theirs = _describe_settings(ours), kubelet_topology(kubelet)
    if not theirs[0]:
        yield DeviceAlignmentError(
            f"cannot check that the kubelet has {settings}, which the device plugin needs", hint=SETTINGS_HINT
        )
    elif theirs[0] == "none" or (theirs != ours and ours[0] != "none"):
        yield DeviceAlignmentError(
            f"the kubelet has topologyManagerPolicy: {theirs[0]} and topologyManagerScope: {theirs[1]}, so the device "
            "plugin does not make it choose the NUMA nodes that pinfold would choose",
            hint=_advise_topology(ours, kubelet),
        )


def _advise_topology(ours: tuple[str, str], kubelet: Kubelet) -> str:
    if ours[0] == "none":
        return f"give the kubelet {_describe_settings(ours)}"
    change = advise_kubelet_change(kubelet, {"topologyManagerPolicy": ours[0], "topologyManagerScope": ours[1]})
    if ours[0] == "best-effort":
        return change
    return f"{change}, which can terminate the running pods whose devices this policy rejects"


def _describe_settings(ours: tuple[str, str]) -> str:
    if ours[0] == "none":
        return "the same topologyManagerPolicy as pinfold (other than none)"
    return f"topologyManagerPolicy: {ours[0]} and topologyManagerScope: {ours[1]}"


def list_local_resources(allocatable: DeviceNodes) -> list[str]:
    """Return the device resources that report NUMA nodes."""
    return [name for name, masks in allocatable.items() if any(masks)]


def needs_device_plugin(allocatable: DeviceNodes) -> bool:
    """Return whether the kubelet has a choice: the devices of some resource are on different NUMA nodes."""
    return any(len(set(masks) - {0}) > 1 for masks in allocatable.values())


def check_plugin_registration(config: Config, kubelet: Kubelet) -> Iterator[DeviceAlignmentError]:
    """Check that the kubelet has healthy CPU tokens, and that it gets them from the plugin's own process."""
    try:
        listed = request_allocatable(upstream_socket(config, kubelet), _get_timeout_seconds(config))
    except UpstreamError as error:
        yield DeviceAlignmentError(f"not checked: whether the device plugin is registered: {error}", hint=error.hint)
        return
    if not any(devices.resource_name == CPU_TOKENS and devices.device_ids for devices in listed.devices):
        yield DeviceAlignmentError(
            f"the device plugin is enabled, but the kubelet has no {CPU_TOKENS}",
            hint=f"check that the device plugin runs, and that devicePlugin.directory is the kubelet's; {_GUIDE}",
        )
    elif config.devicePlugin is not None and not PluginDirectory(Path(config.devicePlugin.directory)).has_process():
        start = hint_for_deployment(
            on_host="run `systemctl enable --now pinfold-device-plugin`",
            in_pod="check the pods of the DaemonSet pinfold-device-plugin",
        )
        yield DeviceAlignmentError(
            "the device plugin process does not run, so a failure of the agent can fail pods or block the kubelet",
            hint=f"{start}; {_GUIDE}",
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
