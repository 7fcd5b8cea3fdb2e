"""A fake of the kubelet's device manager, with the behavior that makes a handover difficult."""

import queue
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

import grpc

from pinfold.proto import deviceplugin_v1beta1_pb2 as api
from pinfold.proto import deviceplugin_v1beta1_pb2_grpc as rpc
from tests.harness.grpc_servers import fake_grpc_server
from tests.harness.waiting import wait_until


class DeviceManager(rpc.RegistrationServicer):
    """It deletes all sockets when it starts, and connects to a plugin before it responds.

    tracks_sockets: as from 1.36. Before, the end of any stream disconnects the client that has registered last.
    outages: how often all devices have become unhealthy.
    lost_connections: how many of the next clients are disconnected before their stream, as by the late end of another one.
    notice_seconds: how long it takes to notice the end of a stream, as on a busy node.
    during_registration: called before the kubelet connects to a plugin, and again before it responds.
    """

    def __init__(self, directory, *, tracks_sockets=False):
        self.directory, self._tracks_sockets = directory, tracks_sockets
        self.devices, self.plugin, self.outages = [], None, 0
        self.failed_registrations = 0
        self.lost_connections = 0
        self.notice_seconds = 0
        self._streams = 0  # including those whose end has yet to be noticed
        self.registrations, self.hang = queue.Queue(), False
        self.during_registration = lambda: None
        self._clients, self._endpoints = {}, {}
        self._lock, self._channels = threading.RLock(), ExitStack()

    def Register(self, request, context):  # noqa: N802
        self.registrations.put(request)
        if self.hang:
            wait_until(lambda: not context.is_active())
            return api.Empty()
        self.during_registration()
        try:
            self._connect(request, context)
        finally:
            self.during_registration()
        return api.Empty()

    def _connect(self, request, context):
        key = request.endpoint if self._tracks_sockets else request.resource_name
        options = (("grpc.use_local_subchannel_pool", 1),)
        channel = grpc.insecure_channel(f"unix:{self.directory / request.endpoint}", options)
        self._channels.enter_context(channel)
        plugin = rpc.DevicePluginStub(channel)
        self._clients[key] = channel
        try:
            plugin.GetDevicePluginOptions(api.Empty(), timeout=10, wait_for_ready=True)
        except grpc.RpcError as error:
            self._clients.pop(key, None)
            self.failed_registrations += 1
            context.abort(grpc.StatusCode.UNKNOWN, f"failed to get device plugin options: {error.code()}")
        with self._lock:
            assert not (self._tracks_sockets and key in self._endpoints), "device plugin already connected"
            self.plugin = self._endpoints[key] = plugin
            self._streams += 1
        threading.Thread(target=self._watch, args=(key, plugin), daemon=True).start()

    def _watch(self, key, plugin):
        if self.lost_connections:
            self.lost_connections -= 1
            self._clients[key].close()
        with suppress(grpc.RpcError, ValueError):  # ValueError: the channel is closed
            for response in plugin.ListAndWatch(api.Empty()):
                self.devices = list(response.devices)
        time.sleep(self.notice_seconds)
        with self._lock:
            self._streams -= 1
            if (channel := self._clients.pop(key, None)) is None:
                return
            self._endpoints.pop(key, None)
            if self._endpoints:
                self.plugin = next(iter(self._endpoints.values()))
            else:
                self.devices = []
                self.outages += 1
        channel.close()

    def is_settled(self):
        """Return whether pods are admitted, and no earlier stream is left whose end could change that."""
        with self._lock:
            return self._streams == 1 and self.admit()

    def healthy(self):
        """Return the number of healthy devices of each NUMA node."""
        healthy = [device for device in self.devices if device.health == "Healthy"]
        return Counter(node.ID for device in healthy for node in device.topology.nodes)

    def admit(self):
        """Admit a pod with a token, and return whether that has succeeded. The real kubelet has no timeout.

        It holds no lock either, so it can lose a call in the instant between the ends of two streams of one server.
        """
        request = api.AllocateRequest(container_requests=[{"devices_ids": ["0-0"]}])
        try:
            with self._lock:
                return bool(self.healthy()) and len(self.plugin.Allocate(request, timeout=30).container_responses) == 1
        except grpc.RpcError, ValueError:
            return False

    @contextmanager
    def running(self):
        self.directory.mkdir(exist_ok=True)
        for path in self.directory.iterdir():
            if not path.is_dir():
                path.unlink(missing_ok=True)  # a plugin that starts removes its dead sockets at the same time
        server = fake_grpc_server(2)
        rpc.add_RegistrationServicer_to_server(self, server)
        server.add_insecure_port(f"unix:{self.directory}/kubelet.sock")
        server.start()
        try:
            with self._channels:
                try:
                    yield
                finally:
                    server.stop(None).wait()
        finally:
            wait_until(lambda: not self._clients)
            self.devices = []
