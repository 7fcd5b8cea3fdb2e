"""The resource manager settings that migrate with a node between its kubelet and pinfold."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import yaml

from agent.config.kubelet.merged import KubeletConfig
from agent.config.load import LoadedConfig
from agent.config.schema import Config
from agent.daemon.kubelet_policy import kubelet_settings
from agent.errors import AgentError
from agent.formats.kubelet_files.handover import Imported
from agent.model.cpuset import CPUSet

# A kubelet whose managers are off has no use for these, and its administrator may remove them.
MANAGER_KEYS = (
    "cpuManagerPolicy",
    "cpuManagerPolicyOptions",
    "reservedSystemCPUs",
    "memoryManagerPolicy",
    "reservedMemory",
    "topologyManagerPolicy",
    "topologyManagerScope",
    "topologyManagerPolicyOptions",
)
_RESERVATIONS = (
    "systemReserved",
    "kubeReserved",
    "evictionHard",
)  # these stay the kubelet's, and `kubeletConfig` reads them
RUNTIME = "enforcement.runtimeEndpoint"
_HEADER = """\
# What this node's kubelet had set when pinfold took over its CPUs and memory (`pinfold checkpoint import`).
# These values win over config.yaml. Change them here, or remove them here and set them there.
"""


def adopted_settings(loaded: LoadedConfig, imported: Imported, drop_in: Path) -> dict[str, Any]:
    """Return the kubelet's settings that pinfold's own configuration does not set.

    imported: the kubelet's state files; they have the active policies and reserved memory even if its configuration changed.
    drop_in: written by an earlier import; its settings are imported again.
    """
    config = loaded.config
    kubelet = _kubelet(config)
    theirs = dict(kubelet.values)
    if imported.cpu_policy == "static":
        theirs["cpuManagerPolicy"] = imported.cpu_policy
    if imported.memory_policy == "Static":
        theirs["memoryManagerPolicy"] = imported.memory_policy
        theirs["reservedMemory"] = theirs.get("reservedMemory") or _reserved_memory(imported)
    keys = MANAGER_KEYS if config.has_kubelet_config else (*MANAGER_KEYS, *_RESERVATIONS)
    own = {key for key in loaded.own if not loaded.origin(key).startswith(f"{drop_in}:")}
    adopted = {key: theirs[key] for key in keys if theirs.get(key) and key not in own}
    if kubelet.runtime and not config.enforcement.runtimeEndpoint and config.enforcement.traits.enforces:
        adopted[RUNTIME] = kubelet.runtime  # it must be notified when a cpuset from the kubelet changes
    return adopted


def take_over_warnings(loaded: LoadedConfig, adopted: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each setting that makes the node behave differently than under its kubelet."""
    config = loaded.config
    ours, theirs = config.model_dump(), _kubelet(config).values
    for key in MANAGER_KEYS:
        is_off = str(theirs.get(key)).lower() == "none"  # the administrator may have prepared the kubelet already
        if (
            key not in adopted
            and theirs.get(key)
            and not is_off
            and _canonical(key, ours[key]) != _canonical(key, theirs[key])
        ):
            yield (
                f"{loaded.origin(key)}: {key} is {ours[key]}, the kubelet has {theirs[key]}; "
                "pinfold uses its own value, so change it there to keep the kubelet's behavior"
            )
    if not config.sources.of_kubelet:
        yield (
            "no source names this kubelet, so pinfold will not learn which of its pods come and go: "
            "set sources.pods, sources.kubelet or sources.apiserver (docs/kubelet.md)"
        )


def _canonical(key: str, value: object) -> str:
    """Return a canonical form, so that equal settings compare equal."""
    if key == "reservedSystemCPUs":
        with suppress(AgentError):
            return str(CPUSet.parse(str(value)))
    return json.dumps(value, sort_keys=True, default=str)


def runtime_endpoint(config: Config) -> str:
    """Return the runtime's socket from pinfold's or the kubelet's configuration; "" if neither sets it."""
    return config.enforcement.runtimeEndpoint or _kubelet(config).runtime


def _kubelet(config: Config) -> KubeletConfig:
    root, file = Path(config.node.root), config.kubeletConfig
    return kubelet_settings(root / config.node.kubeletRoot.lstrip("/"), root, None if file is None else Path(file))


def _reserved_memory(imported: Imported) -> list[dict[str, Any]]:
    """`reservedMemory` as the tables of the memory manager have it."""
    found = []
    for node, state in imported.grants.memory.machine.items():
        limits = {kind: str(table.system_reserved) for kind, table in state.memory.items() if table.system_reserved}
        if limits:
            found.append({"numaNode": node, "limits": limits})
    return found


def manager_settings(config: Config) -> dict[str, Any]:
    """Return the non-default settings that the kubelet needs to behave as pinfold did."""
    plain = config.model_dump(include=set(MANAGER_KEYS))
    return {key: plain[key] for key in MANAGER_KEYS if getattr(config, key) != type(config).model_fields[key].default}


def settings_text(settings: Mapping[str, Any], header: str = _HEADER) -> str:
    """Render the settings as a configuration file."""
    plain = dict(settings)
    if RUNTIME in plain:
        section, _, key = RUNTIME.partition(".")
        plain[section] = {**(plain.get(section) or {}), key: plain.pop(RUNTIME)}
    return header + str(yaml.safe_dump(plain, sort_keys=False))
