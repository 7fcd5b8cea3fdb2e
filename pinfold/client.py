"""A client for the agent's gRPC API: `connect` opens a connection, and `watch` streams the node's allocations.

    from pinfold.client import connect, watch
    from pinfold.proto import StatusRequest

    with connect() as node:
        print(node.stub.Status(StatusRequest()).state.node.shared_cpus)
        for snapshot in watch(node):
            print(snapshot.position.generation, sorted(pod.name for pod in snapshot.pods.values()))

This module re-exports `agent.client`, and also works if the program has its own module named `agent`.
"""

from typing import TYPE_CHECKING

from pinfold import _loader
from pinfold import proto as proto  # the messages in a snapshot can be pickled only after this import

if TYPE_CHECKING:
    from agent.client import *  # noqa: F403
else:
    _loader.export("agent.client", globals())
