"""Keeps the Kubernetes version and the workload partitions of the agent's node: first the saved ones, then the Node's.

A start does not wait for the API server. Until that responds, the version is the one saved in the file `kubelet_version`, or
else 1.36. An upgrade of the kubelet takes effect without a restart, moves no pod, and does not change
`PodLevelResourceManagers`. If the new defaults change the QoS class of a running manifest pod, that pod has an infeasible
resize until it is recreated.

`kubeletVersion` overrides the Node, for example with the control plane's version while the kubelet is older. `pinfold explain`,
the scheduler extender and `kubectl pinfold` use the agent's version, and the decision log has the one of each decision. The
accountant reads the Node's version itself.
"""

import logging
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial

from pinfold.config.resolve.kubelet.partitions import read_saved_partitions, save_partitions
from pinfold.config.resolve.kubelet.version import apply_node_version, read_saved_version, save_version
from pinfold.config.resolve.sources import is_cluster_node, node_name, resolve_apiserver_connection
from pinfold.config.schema import Config
from pinfold.support.log import log_event
lazy from pinfold.daemon.observe.version_poller import NodeVersionPoller
lazy from pinfold.support.kube.client import HTTPClient

_log = logging.getLogger("pinfold")


class NodeVersion:
    """The node's version. It is followed even if `kubeletVersion` is set, because a reload can remove that key.

    on_change: called from another thread when the version or the saved partitions have changed.
    """

    def __init__(self, config: Config, on_change: Callable[[], None]) -> None:
        self._config = config
        self._on_change = on_change
        self._version = read_saved_version(config)
        self._poller: NodeVersionPoller | None = None

    def apply(self, config: Config) -> Config:
        """Return the configuration with the node's version as the default of `kubeletVersion`."""
        return apply_node_version(config, self._version)

    def start(self, stack: ExitStack, *, may_save: bool) -> None:
        """Start to read the Node, if the agent has one. This does not wait for the API server."""
        if not is_cluster_node(self._config):
            return

        server = HTTPClient(resolve_apiserver_connection(self._config))
        self._poller = NodeVersionPoller(
            server,
            node_name(self._config),
            partial(self._record, may_save=may_save),
            partial(self._record_partitions, may_save=may_save),
        )
        self._poller.worker.start()
        stack.callback(self._poller.worker.stop)

    def refresh(self) -> None:
        """Read the Node again soon. Thread-safe."""
        if self._poller is not None:
            self._poller.refresh()

    def _record(self, version: str, *, may_save: bool) -> None:
        if version != self._version:
            log_event(_log, logging.INFO, "kubelet version", version=version, before=self._version or "unknown")
            self._version = version
            self._on_change()
        if may_save and version != read_saved_version(self._config):
            with suppress(OSError):  # the next poll retries, and the state's own checks report a failing disk
                save_version(self._config, version)

    def _record_partitions(self, partitions: frozenset[str], *, may_save: bool) -> None:
        if may_save and partitions != read_saved_partitions(self._config):
            with suppress(OSError):  # as for the version
                save_partitions(self._config, partitions)
                self._on_change()
