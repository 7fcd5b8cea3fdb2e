"""The message types of the agent's gRPC service `pinfold.node.v1.Node`, such as `StatusRequest` and `Pod`.

These are the classes of `agent.proto.node_v1_pb2`. `pinfold docs grpc` describes their fields.
"""

from typing import TYPE_CHECKING

from pinfold import _loader

if TYPE_CHECKING:
    from agent.proto.node_v1_pb2 import *  # noqa: F403
else:
    _loader.export("agent.proto.node_v1_pb2", globals())
