"""A containerd with the systemd cgroup driver: it creates the cgroups of pods, calls the NRI plugin, and serves CRI's lists."""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import grpc
from google.protobuf.message import Message

from benchmarks.large_node import kernel
from benchmarks.large_node.journal import Kind, record
from benchmarks.large_node.pods import NAMESPACE, PAUSE, Pod
from pinfold.enforcement.formats.nri import Event
from pinfold.proto import cri_runtime_v1_pb2 as cri
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.proto import ttrpc_pb2 as ttrpc
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness.grpc_servers import fake_grpc_server

_NRI_SOCKET, _CRI_SOCKET = Path("/run/nri/nri.sock"), Path("/run/containerd/containerd.sock")
_TRANSIENT_UNITS = Path("/run/systemd/transient")
_NRI_CREATED, _NRI_RUNNING = 1, 3
_PERIOD_US = 100_000
_PID = str(1 << 23)  # no process can have it
# The other events are sent as StateChange.
_METHODS = {
    Event.CREATE_CONTAINER: "CreateContainer",
    Event.UPDATE_CONTAINER: "UpdateContainer",
    Event.STOP_CONTAINER: "StopContainer",
}


class Runtime:
    """The runtime. Each pod may be driven by its own thread. Containers start without a plugin until one has connected."""

    def __init__(self, timeout_seconds: float) -> None:
        for directory in (_NRI_SOCKET.parent, _CRI_SOCKET.parent, _TRANSIENT_UNITS):
            directory.mkdir(parents=True)
        self._nri = FakeRuntime(_NRI_SOCKET, timeout_seconds=timeout_seconds)
        self._nri_lock = threading.Lock()  # containerd sends one request at a time
        self._sandboxes: dict[str, nri.PodSandbox] = {}  # by pod UID
        self._cri_sandboxes: dict[str, cri.PodSandbox] = {}
        self._containers: dict[str, nri.Container] = {}  # by ID, until they stop
        self._cri_containers: dict[str, cri.Container] = {}  # until their pod is removed

    @contextmanager
    def serving(self) -> Iterator[None]:
        answers: dict[str, Callable[[], Message]] = {
            "Version": lambda: cri.VersionResponse(runtime_name=self._nri.name, runtime_version=self._nri.version),
            "ListPodSandbox": lambda: cri.ListPodSandboxResponse(items=list(self._cri_sandboxes.values())),
            "ListContainers": lambda: cri.ListContainersResponse(containers=list(self._cri_containers.values())),
            "ContainerStatus": cri.ContainerStatusResponse,
        }
        handlers = {method: _to_handler(answer) for method, answer in answers.items()}
        server = fake_grpc_server(2)
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("runtime.v1.RuntimeService", handlers)])
        server.add_insecure_port(f"unix:{_CRI_SOCKET}")
        server.start()
        try:
            with closing(self._nri):
                yield
        finally:
            server.stop(None).wait()

    def accept_plugin(self, request_seconds: float) -> None:
        running = nri.SynchronizeRequest(pods=self._sandboxes.values(), containers=self._containers.values())
        self._nri.shake_hands(running, timeout_millis=round(1000 * request_seconds))

    def run_sandbox(self, pod: Pod) -> None:
        key, linux = pod.container_id(PAUSE), nri.LinuxPodSandbox(cgroup_parent=pod.slice)
        _start_unit(kernel.slice_path(pod.slice), {})
        _start_unit(pod.cgroup(PAUSE), {"cgroup.procs": _PID})
        self._sandboxes[pod.uid] = nri.PodSandbox(id=key, name=pod.name, uid=pod.uid, namespace=NAMESPACE, linux=linux)
        self._cri_sandboxes[pod.uid] = cri.PodSandbox(id=key, labels=_cri_labels(pod))
        self._notify(Event.RUN_POD_SANDBOX, pod)

    def create_container(self, pod: Pod, name: str) -> bool:
        """Create a container, which has no cgroup yet. Return False if the plugin rejects it."""
        key, sandbox = pod.container_id(name), self._sandboxes[pod.uid]
        container = nri.Container(id=key, pod_sandbox_id=sandbox.id, name=name, state=_NRI_CREATED)
        container.linux.resources.CopyFrom(_requested_resources(pod, name))
        response = self._call(Event.CREATE_CONTAINER, nri.CreateContainerRequest(pod=sandbox, container=container))
        if response.status.code:
            return False
        adjustment = nri.CreateContainerResponse.FromString(response.payload).adjust
        container.linux.resources.MergeFrom(adjustment.linux.resources)
        self._containers[key] = container
        self._cri_containers[key] = cri.Container(
            id=key, pod_sandbox_id=sandbox.id, metadata=cri.ContainerMetadata(name=name), labels=_cri_labels(pod)
        )
        return True

    def start_container(self, pod: Pod, name: str) -> float:
        """Start a container, and return the seconds that it waited for the NRI lock and the plugin."""
        container, group = self._containers[pod.container_id(name)], pod.cgroup(name)
        _start_unit(group, {"cgroup.procs": _PID})
        _apply_spec(group, container.linux.resources.cpu)
        began = time.monotonic()
        self._notify(Event.START_CONTAINER, pod, container)
        waited = time.monotonic() - began
        record(Kind.STARTED, group, pod.exclusive_cpus(name))
        container.state, self._cri_containers[container.id].state = _NRI_RUNNING, cri.CONTAINER_RUNNING
        self._notify(Event.POST_START_CONTAINER, pod, container)
        return waited

    def update_container(self, pod: Pod, name: str, after_write: Callable[[], None] = lambda: None) -> None:
        """Apply the container's new request. As in containerd, that repeats a cpuset that is in its spec."""
        container, resources = self._containers[pod.container_id(name)], _requested_resources(pod, name)
        request = nri.UpdateContainerRequest(
            pod=self._sandboxes[pod.uid], container=container, linux_resources=resources
        )
        response = self._call(Event.UPDATE_CONTAINER, request)
        for update in nri.UpdateContainerResponse.FromString(response.payload).update:
            resources.MergeFrom(update.linux.resources)
        container.linux.resources.MergeFrom(resources)
        _apply_spec(pod.cgroup(name), container.linux.resources.cpu)
        after_write()
        self._notify(Event.POST_UPDATE_CONTAINER, pod, container)

    def stop_container(self, pod: Pod, name: str) -> None:
        """Stop a container, unless it has stopped already."""
        if (container := self._containers.pop(pod.container_id(name), None)) is None:
            return
        record(Kind.STOPPED, pod.cgroup(name))
        _stop_unit(pod.cgroup(name))
        self._cri_containers[container.id].state = cri.CONTAINER_EXITED
        self._call(Event.STOP_CONTAINER, nri.StopContainerRequest(pod=self._sandboxes[pod.uid], container=container))

    def remove_sandbox(self, pod: Pod) -> None:
        """Stop and remove a pod whose containers have all started."""
        for name in pod.cpu_millis:
            self.stop_container(pod, name)
        _stop_unit(pod.cgroup(PAUSE))
        self._notify(Event.STOP_POD_SANDBOX, pod)
        _stop_unit(kernel.slice_path(pod.slice))
        for name in pod.cpu_millis:
            removed = self._cri_containers.pop(pod.container_id(name))
            container = nri.Container(id=removed.id, pod_sandbox_id=removed.pod_sandbox_id, name=name)
            self._notify(Event.REMOVE_CONTAINER, pod, container)
        self._notify(Event.REMOVE_POD_SANDBOX, pod)
        del self._sandboxes[pod.uid], self._cri_sandboxes[pod.uid]

    def _notify(self, event: Event, pod: Pod, container: nri.Container | None = None) -> None:
        self._call(event, nri.StateChangeEvent(event=event, pod=self._sandboxes[pod.uid], container=container))

    def _call(self, event: Event, request: Message) -> ttrpc.Response:
        is_subscribed = self._nri.events & (1 << (event - 1))
        if not is_subscribed:
            return ttrpc.Response()
        with self._nri_lock:
            return self._nri.call(_METHODS.get(event, "StateChange"), request)


def _to_handler(answer: Callable[[], Message]) -> grpc.RpcMethodHandler[bytes, bytes]:
    return grpc.unary_unary_rpc_method_handler(lambda request, context: answer().SerializeToString())


def _cri_labels(pod: Pod) -> dict[str, str]:
    return {"io.kubernetes.pod.uid": pod.uid, **pod.labels}


def _requested_resources(pod: Pod, name: str) -> nri.LinuxResources:
    resources, millis = nri.LinuxResources(), pod.cpu_millis[name]
    resources.cpu.shares.value = millis * 1024 // 1000
    resources.cpu.period.value = _PERIOD_US
    if pod.is_guaranteed:
        resources.cpu.quota.value = millis * _PERIOD_US // 1000
    return resources


def _apply_spec(group: str, cpu: nri.LinuxCPU) -> None:
    quota = cpu.quota.value if cpu.quota.value > 0 else "max"
    for name, text in (("cpu.max", f"{quota} {_PERIOD_US}"), (kernel.CPUS, cpu.cpus), (kernel.MEMS, cpu.mems)):
        if text:
            kernel.write(f"{group}/{name}", text)


def _start_unit(group: str, files: dict[str, str]) -> None:
    (_TRANSIENT_UNITS / Path(group).name).touch()
    kernel.create_cgroup(group, files)


def _stop_unit(group: str) -> None:
    kernel.remove_cgroup(group)
    (_TRANSIENT_UNITS / Path(group).name).unlink()
