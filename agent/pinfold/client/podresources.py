"""A client for the PodResources API of pinfold or of a kubelet.

The messages are imported on first use. Their protobuf names are the kubelet's, so they cannot be loaded into a program that has
its own copy of the kubelet's api.proto.
"""

import os

import grpc

from pinfold.client.channel import TIMEOUT_SECONDS, ChannelOwner, open_channel
lazy from pinfold.proto.podresources_v1_pb2 import (
    AllocatableResourcesRequest,
    AllocatableResourcesResponse,
    ListPodResourcesRequest,
    PodResources,
)
lazy from pinfold.proto.podresources_v1_pb2_grpc import PodResourcesListerStub

POD_RESOURCES_SOCKET = "/run/pinfold/pod-resources/kubelet.sock"


class PodResourcesConnection(ChannelOwner):
    """A connection to a PodResources server, for use as a context manager. The methods raise grpc.RpcError.

    stub: the gRPC stub with the service's methods.
    """

    def __init__(self, channel: grpc.Channel) -> None:
        super().__init__(channel)
        self.stub = PodResourcesListerStub(channel)

    def list_pods(self, *, timeout_seconds: float = TIMEOUT_SECONDS) -> list[PodResources]:
        """Return the exclusive CPUs, pinned memory and devices of every active pod."""
        return list(self.stub.List(ListPodResourcesRequest(), timeout=timeout_seconds).pod_resources)

    def get_allocatable(self, *, timeout_seconds: float = TIMEOUT_SECONDS) -> AllocatableResourcesResponse:
        """Return the CPUs, memory and devices that can be allocated, including those that are allocated now."""
        return self.stub.GetAllocatableResources(AllocatableResourcesRequest(), timeout=timeout_seconds)


def connect_pod_resources(socket: str | os.PathLike[str] = POD_RESOURCES_SOCKET) -> PodResourcesConnection:
    """Return a connection to the PodResources server at `socket`.

    The connection is established on first use, and again after the server restarts.
    """
    return PodResourcesConnection(open_channel(socket))
