"""A PodResources client that queries pinfold's or a kubelet's socket, and explains empty fields in the responses."""

import grp
import os
import pwd
import socket
import stat
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import grpc

from pinfold.errors import AgentError
from pinfold.model.cpuset import MAX_CPUS, CPUSet, node_mask
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto.podresources_v1_pb2_grpc import PodResourcesListerStub
from pinfold.support.process.own_pod import SEE_AGENT_LOG, hint_for_deployment

RECEIVE_BYTES = 16 * 1024 * 1024  # the message size limit that kubelet clients commonly use


class PodResourcesConnectError(AgentError):
    """The connection to the PodResources socket failed."""


class PodResourcesCallError(AgentError):
    """The PodResources server returned an error or an invalid response."""


class PodNotFoundError(AgentError):
    """The PodResources server has no active pod with the requested name."""

    exit_status = 1


@dataclass(frozen=True, slots=True)
class PodResourcesResponses:
    """The responses of one PodResources server."""

    found: tuple[v1.PodResources, ...]  # the requested pods
    allocatable: v1.AllocatableResourcesResponse


def query(path: Path, pod: tuple[str, str] | None, timeout_seconds: float) -> PodResourcesResponses:
    """Query a PodResources server for its allocatable resources and its pods.

    pod: a (namespace, name) pair to fetch only that pod with Get; None to fetch all pods with List.
    Raises PodResourcesConnectError, PodResourcesCallError or PodNotFoundError.
    """
    _try_connect(path)
    with grpc.insecure_channel(
        f"unix:{quote(str(path))}", options=[("grpc.max_receive_message_length", RECEIVE_BYTES)]
    ) as channel:
        stub = PodResourcesListerStub(channel)

        def call_with_timeout[T](function: Callable[..., T], request: object) -> T:
            return function(request, timeout=timeout_seconds)

        try:
            allocatable = call_with_timeout(stub.GetAllocatableResources, v1.AllocatableResourcesRequest())
            if pod is None:
                return PodResourcesResponses(
                    tuple(call_with_timeout(stub.List, v1.ListPodResourcesRequest()).pod_resources), allocatable
                )
            namespace, name = pod
            try:
                response = call_with_timeout(
                    stub.Get, v1.GetPodResourcesRequest(pod_name=name, pod_namespace=namespace)
                )
            except grpc.RpcError as error:
                if "not found" not in (error.details() or ""):  # the kubelet returns the code UNKNOWN
                    raise
                listed = call_with_timeout(stub.List, v1.ListPodResourcesRequest()).pod_resources
                raise _pod_not_found_error(path, namespace, name, listed) from error
            return PodResourcesResponses((response.pod_resources,), allocatable)
        except grpc.RpcError as error:
            raise _convert_rpc_error(path, error) from error


def parse_cpu_ids(ids: Iterable[int]) -> CPUSet:
    """Convert CPU IDs to a CPUSet. Raises PodResourcesCallError if an ID is out of range."""
    found = list(ids)
    if any(not 0 <= cpu < MAX_CPUS for cpu in found):
        raise PodResourcesCallError(
            "the response contains out-of-range CPU IDs", hint="check which program listens on that socket"
        )
    return CPUSet.of(found)


def memory_numa_nodes(memory: v1.ContainerMemory) -> CPUSet:
    """Return the NUMA node IDs of a memory entry. Raises PodResourcesCallError.

    The IDs are returned as a CPUSet, so that they print in list format, such as "0-1".
    """
    return CPUSet(node_mask(parse_cpu_ids(node.ID for node in memory.topology.nodes)))


def explain_missing_cpus(
    pod: v1.PodResources, container: v1.ContainerResources, allocatable: v1.AllocatableResourcesResponse
) -> str:
    """Explain why the PodResources response lists no CPUs for a container. Return "" if it does list CPUs."""
    if container.cpu_ids:
        return ""
    if pod.cpu_ids:
        return "runs in the pod shared pool: the pod's CPUs minus its containers' exclusive CPUs"
    if not allocatable.cpu_ids:
        return "the CPU policy is none, so no container gets exclusive CPUs"
    return (
        "runs in the node's shared pool: exclusive CPUs require a Guaranteed pod with integer CPU requests, admitted under "
        "the static CPU policy"
    )


def explain_missing_memory(
    pod: v1.PodResources, container: v1.ContainerResources, allocatable: v1.AllocatableResourcesResponse
) -> str:
    """Explain why the PodResources response lists no memory for a container. Return "" if it does list memory."""
    if container.memory:
        return ""
    if pod.memory:
        return "uses the pod's memory, on the pod's NUMA nodes"
    if not allocatable.memory:
        return "the memory policy is None, so no container's memory is pinned to NUMA nodes"
    return "memory is pinned to NUMA nodes only for Guaranteed pods, admitted under the Static memory policy"


def _try_connect(path: Path) -> None:
    """Test the socket with a plain connection, because gRPC does not report why a server is unavailable."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            probe.settimeout(2.0)
            probe.connect(os.fspath(path))
    except FileNotFoundError as error:
        hint = "start the agent (`systemctl start pinfold`), or specify its socket with --socket"
        raise PodResourcesConnectError(
            f"{path}: no such socket", hint=hint_for_deployment(on_host=hint, in_pod=SEE_AGENT_LOG)
        ) from error
    except PermissionError as error:
        hint = "join the group that owns the socket, or run as root; podResources.group and podResources.mode set its permissions"
        raise PodResourcesConnectError(
            f"{path}: permission denied{_describe_file_ownership(path)}", hint=hint
        ) from error
    except ConnectionRefusedError as error:
        hint = "the socket is stale; start the agent (`systemctl start pinfold`)"
        raise PodResourcesConnectError(
            f"{path}: no process is listening", hint=hint_for_deployment(on_host=hint, in_pod=SEE_AGENT_LOG)
        ) from error
    except OSError as error:
        hint = "check that the path is a socket and that its server is responding"
        raise PodResourcesConnectError(f"{path}: {error.strerror or error}", hint=hint) from error


def _describe_file_ownership(path: Path) -> str:
    try:
        found = path.stat()
        owner, group = pwd.getpwuid(found.st_uid).pw_name, grp.getgrgid(found.st_gid).gr_name
    except OSError, KeyError:
        return ""
    return f" (owner {owner}, group {group}, mode {stat.S_IMODE(found.st_mode):04o})"


def _pod_not_found_error(
    path: Path, namespace: str, name: str, listed_pods: Iterable[v1.PodResources]
) -> PodNotFoundError:
    elsewhere = sorted(pod.namespace for pod in listed_pods if pod.name == name)
    hint = "only active pods are listed, not rejected, terminated or pending ones; see `pinfold status`"
    if elsewhere:
        hint = f"a pod with that name exists in namespace {', '.join(elsewhere)}; specify {elsewhere[0]}/{name}"
    return PodNotFoundError(f"{path}: pod {name} in namespace {namespace} not found", hint=hint)


def _convert_rpc_error(path: Path, error: grpc.RpcError) -> PodResourcesCallError:
    code = error.code()
    hints = {
        grpc.StatusCode.RESOURCE_EXHAUSTED: "other clients have exhausted the rate limit; try again, or raise podResources.qps",
        grpc.StatusCode.UNIMPLEMENTED: "upgrade the server, or check that the socket belongs to a PodResources server",
        grpc.StatusCode.DEADLINE_EXCEEDED: "the server did not respond in time; see its log",
    }
    return PodResourcesCallError(
        f"{path}: {code.name}: {error.details()}", hint=hints.get(code, "see the server's log")
    )
