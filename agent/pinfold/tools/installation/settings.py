"""Reads the configuration for a removal, which must also work if the configuration is invalid."""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from pinfold.config.load import load
from pinfold.config.schema import Config
from pinfold.config.single_keys import read_keys
from pinfold.errors import AgentError
from pinfold.policies.pods.source_kinds import KUBELET_SOURCES
from pinfold.tools.installation.host import CONFIG_DIRECTORY, UNIT, Host

# The keys that say where pinfold has made changes.
_LOCATIONS = (
    *("state.directory", "sources.manifests.path", "node.root", "node.kubeletRoot", "cpuCFSQuota"),
    *(f"enforcement.{key}" for key in ("backend", "cgroupRoot", "parent", "kubeletCgroupRoot", "runtimeEndpoint")),
)


def find_config_file(host: Host) -> Path:
    """Return the main configuration file of the installed agent, which its unit may name with --config."""
    command = ""
    with suppress(AgentError):
        command = host.unit_property(UNIT, "ExecStart")
    return host.path(parse_config_path(command))


def parse_config_path(command: str) -> str:
    """Return the main configuration file that a command line of the agent selects."""
    option = re.search(r" --config[= ](/\S+)", command)
    return option[1] if option else f"{CONFIG_DIRECTORY}/config.yaml"


def read_config(path: Path, overrides: Mapping[str, Any]) -> tuple[Config, bool]:
    """Return the configuration, and whether all its files could be used.

    Of an invalid configuration, the result has the valid keys that locate pinfold's changes.
    """
    with suppress(AgentError):
        return load(path, overrides, substitute=None if os.path.lexists(path) else Path(os.devnull)).config, True
    values = read_keys(path, _LOCATIONS)
    if read_keys(path, [f"sources.{name}" for name in KUBELET_SOURCES]):
        values["sources.pods"] = {}  # the only source that needs no credentials
    valid = {key: each for key, each in {**values, **overrides}.items() if _is_valid(key, each)}
    return Config.model_validate(_nest(valid)), False


def _nest(values: Mapping[str, Any]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for key, value in values.items():
        *sections, name = key.split(".")
        inner = document
        for section in sections:
            inner = inner.setdefault(section, {})
        inner[name] = value
    return document


def _is_valid(key: str, value: Any) -> bool:
    try:
        Config.model_validate(_nest({key: value}))
    except ValidationError:
        return False
    return True
