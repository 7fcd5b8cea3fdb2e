"""The message types of the node service, such as `StatusRequest`, and of the PodResources API, such as `PodResources`.

These are the classes of `agent.proto.node_v1_pb2` and `agent.proto.podresources_v1_pb2`. Both define `NUMANode`; the name here
is that of the node service. `pinfold docs grpc` describes the fields.
"""

from typing import TYPE_CHECKING

from pinfold import _loader

if TYPE_CHECKING:
    from agent.proto.node_v1_pb2 import *  # noqa: F403
    from agent.proto.podresources_v1_pb2 import *  # type: ignore[assignment] # noqa: F403
else:
    _loader.export("agent.proto.node_v1_pb2", globals())
    _POD_RESOURCES_MESSAGES = (
        *("AllocatableResourcesRequest", "AllocatableResourcesResponse", "GetPodResourcesRequest"),
        *("GetPodResourcesResponse", "ListPodResourcesRequest", "ListPodResourcesResponse"),
        *("PodResources", "ContainerResources", "ContainerMemory", "ContainerDevices", "TopologyInfo"),
        *("DynamicResource", "ClaimResource", "CDIDevice"),
    )

    def __getattr__(name: str) -> object:
        """Load the PodResources messages on first use, because they conflict with a program's own copy of them."""
        if name not in _POD_RESOURCES_MESSAGES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        messages: dict[str, object] = {"__name__": __name__}
        _loader.export("agent.proto.podresources_v1_pb2", messages)
        globals().update({each: messages[each] for each in _POD_RESOURCES_MESSAGES})
        return messages[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *_POD_RESOURCES_MESSAGES})
