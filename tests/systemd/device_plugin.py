"""Plays the kubelet for pinfold-device-plugin.service in the container, and prints what the plugin advertises.

It runs with the package's Python. No agent provides tokens there, so the plugin starts from a saved list.
"""

import json
import queue
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.proto import deviceplugin_v1beta1_pb2_grpc as rpc

DIRECTORY = Path("/var/lib/kubelet/device-plugins")


class Kubelet(rpc.RegistrationServicer):
    def __init__(self):
        self.endpoints = queue.Queue()

    def Register(self, request, context):  # noqa: N802
        self.endpoints.put(request.endpoint)
        return api.Empty()


def main():
    kubelet, server = Kubelet(), grpc.server(ThreadPoolExecutor(1))
    rpc.add_RegistrationServicer_to_server(kubelet, server)
    server.add_insecure_port(f"unix:{DIRECTORY}/kubelet.sock")
    server.start()
    with grpc.insecure_channel(f"unix:{DIRECTORY / kubelet.endpoints.get(timeout=60)}") as channel:
        plugin = rpc.DevicePluginStub(channel)
        devices = next(plugin.ListAndWatch(api.Empty(), timeout=60)).devices
        allocated = plugin.Allocate(api.AllocateRequest(container_requests=[{}]), timeout=60).container_responses
    server.stop(None).wait()
    print(json.dumps({"devices": [device.ID for device in devices], "allocated": len(allocated)}))


if __name__ == "__main__":
    main()
