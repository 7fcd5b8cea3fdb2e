"""A device plugin whose devices have a NUMA node and nothing else. It runs on a node of the test cluster:

    python -m tests.e2e.device_plugin example.com/vf=8,8 example.com/gpu=4,4

The numbers are the devices on NUMA node 0, 1 and so on. A device's ID is NUMA_NODE-INDEX. The messages of v1beta1 are encoded
by hand, so that the plugin shares no code with pinfold. It registers again when the kubelet restarts.
"""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

DIRECTORY = Path("/var/lib/kubelet/device-plugins")  # the kubelet's --root-dir does not move it


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    data = value.encode() if isinstance(value, str) else value
    return varint(number << 3 | 2) + varint(len(data)) + data


def encode_device(numa, index):
    topology = field(1, b"\x08" + varint(numa))
    return field(1, field(1, f"{numa}-{index}") + field(2, "Healthy") + field(3, topology))


class DevicePlugin:
    """The plugin of one resource, given as RESOURCE=COUNT,COUNT."""

    def __init__(self, argument):
        self._resource, _, counts = argument.partition("=")
        self._devices = b"".join(
            encode_device(numa, index) for numa, count in enumerate(counts.split(",")) for index in range(int(count))
        )
        self._socket = DIRECTORY / f"{self._resource.replace('/', '_')}.sock"
        self._server = None

    def stay_registered(self):
        """Serve and register, unless that is done. A starting kubelet deletes the sockets of all plugins."""
        if self._server is not None and self._socket.exists():
            return
        if self._server is not None:
            self._server.stop(0).wait()
        self._socket.unlink(missing_ok=True)
        methods = {
            "GetDevicePluginOptions": grpc.unary_unary_rpc_method_handler(lambda *_: b""),
            "ListAndWatch": grpc.unary_stream_rpc_method_handler(self._list_and_watch),
            "Allocate": grpc.unary_unary_rpc_method_handler(lambda *_: field(1, b"")),  # one call per container
        }
        handler = grpc.method_handlers_generic_handler("v1beta1.DevicePlugin", methods)
        self._server = grpc.server(ThreadPoolExecutor(4), [handler])
        self._server.add_insecure_port(f"unix:{self._socket}")
        self._server.start()
        request = field(1, "v1beta1") + field(2, self._socket.name) + field(3, self._resource)
        try:
            with grpc.insecure_channel(f"unix:{DIRECTORY}/kubelet.sock") as channel:
                channel.unary_unary("/v1beta1.Registration/Register")(request, timeout=10)
        except grpc.RpcError:
            self._socket.unlink(missing_ok=True)  # the next call tries again

    def _list_and_watch(self, _request, context):
        ended = threading.Event()
        yield self._devices
        if context.add_callback(ended.set):
            ended.wait()


if __name__ == "__main__":
    plugins = [DevicePlugin(each) for each in sys.argv[1:]] or sys.exit(__doc__)
    while True:
        for plugin in plugins:
            plugin.stay_registered()
        time.sleep(0.5)
