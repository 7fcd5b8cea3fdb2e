"""The message types of the node service, such as `StatusRequest`, and of the PodResources API, such as `PodResources`.

Both define `NUMANode`; the name here is that of the node service. `pinfold docs api` describes the fields.
`python -m pinfold.proto.generate` generates the modules in this directory from the .proto files.

The PodResources messages are loaded on first use. A program can therefore use its own copy of the kubelet's `api.proto`
instead, but it cannot use both.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pinfold.proto.node_v1_pb2 import *  # noqa: F403
    from pinfold.proto.podresources_v1_pb2 import *  # type: ignore[assignment] # noqa: F403
else:
    _POD_RESOURCES_MESSAGES = (
        *("AllocatableResourcesRequest", "AllocatableResourcesResponse", "GetPodResourcesRequest"),
        *("GetPodResourcesResponse", "ListPodResourcesRequest", "ListPodResourcesResponse"),
        *("PodResources", "ContainerResources", "ContainerMemory", "ContainerDevices", "TopologyInfo"),
        *("DynamicResource", "ClaimResource", "CDIDevice"),
    )

    def _list_node_names() -> list[str]:
        return [name for name in vars(import_module("pinfold.proto.node_v1_pb2")) if not name.startswith("_")]

    def __getattr__(name: str) -> object:
        """Load the messages on first use, because those of PodResources conflict with a program's own copy of them."""
        if name in _POD_RESOURCES_MESSAGES:
            return getattr(import_module("pinfold.proto.podresources_v1_pb2"), name)
        if name == "__all__":
            return _list_node_names()
        if name[:1].isupper() and name in _list_node_names():  # `from pinfold.proto import MODULE` asks here first
            return getattr(import_module("pinfold.proto.node_v1_pb2"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *_list_node_names(), *_POD_RESOURCES_MESSAGES})
