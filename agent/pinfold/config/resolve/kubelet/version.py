"""The version in the agent's Node, as the default of `kubeletVersion`.

The agent saves that version in its state directory, so neither its next start nor a command waits for the API server.
"""

from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.config.resolve.managers import POD_LEVEL_MANAGERS, feature_gates
from pinfold.config.resolve.sources import is_cluster_node
from pinfold.config.schema import Config
from pinfold.model.versions import MAX_VERSION_LENGTH, select_rules_version


def read_saved_version(config: Config) -> str:
    """Return the version that the agent last saw in its Node; "" if that is unknown, or if the file is damaged."""
    if not is_cluster_node(config):
        return ""
    try:
        saved = read_first_bytes(FileOps(), _locate_file(config), MAX_VERSION_LENGTH)
    except OSError:
        return ""
    version = saved.decode("ascii", "replace").strip()
    return version if select_rules_version(version) else ""


def save_version(config: Config, node_version: str) -> None:
    """Save the Node's version. Raises OSError."""
    replace_file(FileOps(), _locate_file(config), f"{node_version}\n".encode())


def _locate_file(config: Config) -> Path:
    return Path(config.state.directory, file_names.KUBELET_VERSION)


def apply_node_version(config: Config, node_version: str) -> Config:
    """Return the configuration for this version of the Node; `config` itself if that is unknown or `kubeletVersion` is set."""
    version = select_rules_version(node_version)
    if not version or "kubeletVersion" in config.model_fields_set:
        return config
    followed = config.model_copy(update={"kubeletVersion": version})
    # This gate went from alpha to beta. With AllAlpha or AllBeta, an upgrade would otherwise change which pods are pinned.
    is_enabled = feature_gates(config)[POD_LEVEL_MANAGERS]
    if feature_gates(followed)[POD_LEVEL_MANAGERS] != is_enabled:
        return followed.model_copy(update={"featureGates": {**config.featureGates, POD_LEVEL_MANAGERS: is_enabled}})
    return followed
