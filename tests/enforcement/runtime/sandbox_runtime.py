"""A fake CRI server that stores each container's spec, and lets a test act on updates as a sandboxed runtime would."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc

from pinfold.proto import cri_runtime_v1_pb2 as cri
from pinfold.proto import cri_runtime_v1_pb2_grpc as cri_grpc


class SandboxRuntime(cri_grpc.RuntimeServiceServicer):
    """As in containerd, an empty cpuset or a quota of 0 leaves the spec unchanged."""

    def __init__(self, socket):
        self.socket = str(socket)
        self.handlers, self.containers, self.specs = {}, {}, {}
        self.calls, self.failing = [], set()
        self.on_update = lambda uid: None

    def add(self, uid, handler, **ids):
        """Add a pod and its containers, given as name=ID."""
        self.handlers[uid] = handler
        for name, instance in ids.items():
            self.containers[instance] = (uid, name)
            self.specs[instance] = cri.LinuxContainerResources()

    def spec(self, instance):
        return self.specs[instance].cpuset_cpus, self.specs[instance].cpu_quota

    def Version(self, request, context):  # noqa: N802
        return cri.VersionResponse(runtime_name="containerd", runtime_version="2.2.0")

    def ListPodSandbox(self, request, context):  # noqa: N802
        items = [
            cri.PodSandbox(id=uid, metadata={"uid": uid}, runtime_handler=handler)
            for uid, handler in self.handlers.items()
        ]
        return cri.ListPodSandboxResponse(items=items)

    def ListContainers(self, request, context):  # noqa: N802
        self.calls.append("list")
        containers = [
            cri.Container(id=instance, pod_sandbox_id=uid, metadata={"name": name}, state=cri.CONTAINER_RUNNING)
            for instance, (uid, name) in self.containers.items()
        ]
        return cri.ListContainersResponse(containers=containers)

    def ContainerStatus(self, request, context):  # noqa: N802
        return cri.ContainerStatusResponse(status={"resources": {"linux": self.specs[request.container_id]}})

    def UpdateContainerResources(self, request, context):  # noqa: N802
        self.calls.append("update")
        if request.container_id in self.failing:
            context.abort(grpc.StatusCode.UNKNOWN, "failed to hot add vCPUs")
        self.specs[request.container_id].MergeFrom(request.linux)
        self.on_update(self.containers[request.container_id][0])
        return cri.UpdateContainerResourcesResponse()


@contextmanager
def sandbox_runtime(socket, kind=SandboxRuntime):
    runtime = kind(socket)
    server = grpc.server(ThreadPoolExecutor(2))
    cri_grpc.add_RuntimeServiceServicer_to_server(runtime, server)
    server.add_insecure_port(f"unix://{socket}")
    server.start()
    try:
        yield runtime
    finally:
        server.stop(None).wait()
