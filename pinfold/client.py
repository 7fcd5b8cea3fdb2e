"""A client for the agent's gRPC APIs.

`connect` opens a connection to the node service. `watch` follows the node's allocations, and `watch_occupancy` its
occupancy reports. `connect_pod_resources` opens a connection to the PodResources API.

    from pinfold.client import connect, connect_pod_resources, watch_occupancy

    with connect_pod_resources() as server:
        print([pod.name for pod in server.list_pods()])

    with connect() as node:
        for report in watch_occupancy(node):
            print(report["generation"], report["totals"])

This module re-exports `agent.client`, and also works if the program has its own module named `agent`.
"""

from typing import TYPE_CHECKING

from pinfold import _loader
from pinfold import proto as proto  # the messages in a snapshot can be pickled only after this import

if TYPE_CHECKING:
    from agent.client import *  # noqa: F403
else:
    _loader.export("agent.client", globals())
