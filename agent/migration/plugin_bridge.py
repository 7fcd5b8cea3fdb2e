"""The chart's hook in an upgrade from 0.4.0: `python -m agent.migration.plugin_bridge NAMESPACE UNREADY_NODES`.

It waits for the temporary device plugin pods, because Helm does not wait for a DaemonSet. A timeout does not fail the upgrade.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from urllib.parse import quote

from agent.config.schema import Config
from agent.kube.access import AccessError
from agent.kube.client import HTTPClient
from agent.kube.paged_list import list_items
from agent.setup.sources import resolve_apiserver_connection

_SELECTOR = "app.kubernetes.io/name=pinfold-device-plugin-bridge"
_TIMEOUT_SECONDS = 120.0
_POLL_SECONDS = 1.0
_REGISTER_SECONDS = 5.0  # a pod is ready as soon as its process has started


def wait_for_pods(
    server: HTTPClient,
    namespace: str,
    unready_nodes: int,
    sleep: Callable[[float], None] = time.sleep,
    clock: Callable[[], float] = time.monotonic,
) -> str:
    """Wait until the pods on all ready nodes have registered. Return "", or why they have not."""
    path = f"/apis/apps/v1/namespaces/{quote(namespace)}/daemonsets"
    deadline = clock() + _TIMEOUT_SECONDS
    while True:
        try:
            statuses = [found.get("status", {}) for found in list_items(server, path, {"labelSelector": _SELECTOR})]
        except AccessError as error:  # the new RBAC permissions may not have propagated yet
            problem = str(error)
        else:
            missing = sum(status.get("desiredNumberScheduled", 0) - status.get("numberReady", 0) for status in statuses)
            if all(status.get("observedGeneration") for status in statuses) and missing <= unready_nodes:
                sleep(_REGISTER_SECONDS)
                return ""
            problem = f"pods that are not ready: {missing}"
        if clock() >= deadline:
            return problem
        sleep(_POLL_SECONDS)


def main() -> None:
    namespace, unready_nodes = sys.argv[1:]
    if problem := wait_for_pods(HTTPClient(resolve_apiserver_connection(Config())), namespace, int(unready_nodes)):
        print(f"warning: the device plugin has not started everywhere, so a new pod with devices may fail: {problem}")


if __name__ == "__main__":
    main()
