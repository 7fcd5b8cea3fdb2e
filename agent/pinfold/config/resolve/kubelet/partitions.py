"""The OpenShift workload partitions of the agent's Node.

The agent saves their names in its state directory, so that a start without the API server moves no platform pod.
"""

from pathlib import Path

from pinfold.checkpoints import file_names
from pinfold.checkpoints.files import FileOps, read_first_bytes, replace_file
from pinfold.config.resolve.sources import is_cluster_node
from pinfold.config.schema import Config
from pinfold.policies.pods.partitions import Partitions

_MAX_BYTES = 64 * 1024  # OpenShift has one partition


def read_saved_partitions(config: Config) -> Partitions:
    """Return the partitions that the agent last saw in its Node. An agent that never reads its kubelet's Node has none."""
    if not is_cluster_node(config):
        return frozenset() if config.sources.has_kubelet_source else None
    try:
        saved = read_first_bytes(FileOps(), _locate_file(config), _MAX_BYTES)
    except OSError:
        return None
    return frozenset(saved.decode("ascii", "replace").split())


def save_partitions(config: Config, partitions: frozenset[str]) -> None:
    """Save the Node's partitions, one in each line. Raises OSError."""
    replace_file(FileOps(), _locate_file(config), "".join(f"{name}\n" for name in sorted(partitions)).encode())


def _locate_file(config: Config) -> Path:
    return Path(config.state.directory, file_names.WORKLOAD_PARTITIONS)
