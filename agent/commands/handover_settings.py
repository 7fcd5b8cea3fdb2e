"""The settings of the resource managers that go with a node from its kubelet to pinfold, and back."""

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
    """What the kubelet has set and pinfold's own configuration has not.

    imported: the kubelet's state files. They say which policies are in force, and what memory is reserved, also where the
    kubelet's configuration was changed already. drop_in: what an earlier take-over wrote there is taken over anew.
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
    if kubelet.runtime and not config.enforcement.runtimeEndpoint and config.enforcement.backend != "none":
        adopted[RUNTIME] = kubelet.runtime  # it must be told that the CPUs have changed which the kubelet gave it
    return adopted


def take_over_warnings(loaded: LoadedConfig, adopted: Mapping[str, Any]) -> Iterator[str]:
    """What in pinfold's own configuration makes the node behave otherwise than under its kubelet."""
    config = loaded.config
    ours, theirs = config.model_dump(), _kubelet(config).values
    for key in MANAGER_KEYS:
        is_off = str(theirs.get(key)).lower() == "none"  # the administrator may have prepared the kubelet already
        if (
            key not in adopted
            and theirs.get(key)
            and not is_off
            and _spelled(key, ours[key]) != _spelled(key, theirs[key])
        ):
            yield (
                f"{loaded.origin(key)}: {key} is {ours[key]}, the kubelet has {theirs[key]}; "
                "pinfold goes by its own value, so change it there to go on as the kubelet did"
            )
    if not config.sources.of_kubelet:
        yield (
            "no source names this kubelet, so pinfold will not learn which of its pods come and go: "
            "set sources.pods, sources.kubelet or sources.apiserver (docs/kubelet.md)"
        )


def _spelled(key: str, value: object) -> str:
    """One spelling for equal settings."""
    if key == "reservedSystemCPUs":
        with suppress(AgentError):
            return str(CPUSet.parse(str(value)))
    return json.dumps(value, sort_keys=True, default=str)


def runtime_endpoint(config: Config) -> str:
    """The container runtime's socket as pinfold or the kubelet names it; "" where neither does."""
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
    """What the kubelet needs to go on as pinfold did, without what has its default."""
    plain = config.model_dump(include=set(MANAGER_KEYS))
    return {key: plain[key] for key in MANAGER_KEYS if getattr(config, key) != type(config).model_fields[key].default}


def settings_text(settings: Mapping[str, Any], header: str = _HEADER) -> str:
    """The settings as a file of the configuration."""
    plain = dict(settings)
    if RUNTIME in plain:
        section, _, key = RUNTIME.partition(".")
        plain[section] = {**(plain.get(section) or {}), key: plain.pop(RUNTIME)}
    return header + str(yaml.safe_dump(plain, sort_keys=False))
