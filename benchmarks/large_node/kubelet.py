"""A kubelet that admits every pod and every resize, drives the runtime, and records how long each container waits."""

import time
from collections.abc import Callable

from benchmarks.harness.problems import WrongResultError
from benchmarks.large_node import kernel
from benchmarks.large_node.journal import Kind, record
from benchmarks.large_node.options import Size
from benchmarks.large_node.pod_api import PodAPI
from benchmarks.large_node.pods import APP, INIT, NAMESPACE, Pod
from benchmarks.large_node.runtime import Runtime
from pinfold.proto import podresources_v1_pb2 as v1
from tests.podresources.kubelets import Kubelet as PodResources

_RETRY_SECONDS = 1.0  # a lower bound: a real kubelet retries at its next relist, or after a back-off of 10 s
_ATTEMPTS = 60


class Kubelet:
    """The kubelet. Each pod may be driven by its own thread."""

    def __init__(self, size: Size, runtime: Runtime, api: PodAPI) -> None:
        self.pod_resources = PodResources()
        self._size = size
        self.runtime = runtime
        self.api = api

    def add_running_pod(self, pod: Pod) -> None:
        """Add a pod that started before the agent."""
        self.pod_resources.pods.append(_list_resources(pod))
        self.runtime.run_sandbox(pod)
        for name in pod.cpu_millis:
            self.runtime.create_container(pod, name)
            self.runtime.start_container(pod, name)
        self.runtime.stop_container(pod, INIT)
        self.api.publish(pod, pod.cpu_millis)

    def run_pod(self, pod: Pod) -> None:
        """Bind a pod, and start its containers one after another. Raises WrongResultError if one stays held."""
        self._prepare_pod(pod)
        for name in pod.cpu_millis:
            waited = self._create_container(pod, name)
            time.sleep(self._size.container_seconds)
            waited += self.runtime.start_container(pod, name)
            record(Kind.WAITED, pod.cgroup(name), waited)
            if name == INIT:
                self.runtime.stop_container(pod, name)
                self.api.publish(pod, [INIT])
        self.api.publish(pod, pod.cpu_millis)

    def add_waiting_pod(self, pod: Pod) -> None:
        """Bind a pod for which the node has no room."""
        self._prepare_pod(pod)
        self.retry_waiting_pod(pod)

    def retry_waiting_pod(self, pod: Pod) -> None:
        """Try to create the first container. Raises WrongResultError if the agent allows it."""
        if self.runtime.create_container(pod, next(iter(pod.cpu_millis))):
            raise WrongResultError(f"pod {pod.name} was not held, although its CPUs are not free")
        self.api.publish(pod, ())

    def resize_pod(self, resized: Pod) -> None:
        self.runtime.update_container(resized, APP)
        self.api.publish(resized, resized.cpu_millis)

    def apply_resize(self, old: Pod, new: Pod, after_write: Callable[[], None]) -> None:
        """Write the pod's quota and update the changed containers, without publishing the pod."""
        if (old.cpu_millis, old.pod_level_cpus) != (new.cpu_millis, new.pod_level_cpus) and new.is_guaranteed:
            lasting_millis = sum(millis for name, millis in new.cpu_millis.items() if name != INIT)
            limit_millis = 1000 * new.pod_level_cpus or lasting_millis
            kernel.write(f"{kernel.slice_path(new.slice)}/cpu.max", f"{100 * limit_millis} 100000")
            after_write()
        for name, millis in new.cpu_millis.items():
            if name != INIT and (millis, new.memory_mib) != (old.cpu_millis[name], old.memory_mib):
                self.runtime.update_container(new, name, after_write)

    def update_status(self, pod: Pod) -> None:
        """Publish a running pod again, as after a change of its readiness."""
        self.api.publish(pod, pod.cpu_millis)

    def delete_pod(self, pod: Pod) -> None:
        self.runtime.remove_sandbox(pod)
        self.pod_resources.pods.remove(_list_resources(pod))
        self.api.delete(pod)

    def _prepare_pod(self, pod: Pod) -> None:
        self.pod_resources.pods.append(_list_resources(pod))
        self.api.publish(pod, ())
        time.sleep(self._size.sandbox_seconds)
        self.runtime.run_sandbox(pod)
        time.sleep(self._size.sandbox_seconds)

    def _create_container(self, pod: Pod, name: str) -> float:
        """Return the seconds from the first attempt to the creation."""
        began = time.monotonic()
        for _ in range(_ATTEMPTS):
            if self.runtime.create_container(pod, name):
                return time.monotonic() - began
            time.sleep(_RETRY_SECONDS)
        raise WrongResultError(f"container {name} of pod {pod.name} is still held after {_ATTEMPTS} attempts")


def _list_resources(pod: Pod) -> v1.PodResources:
    return v1.PodResources(name=pod.name, namespace=NAMESPACE)
