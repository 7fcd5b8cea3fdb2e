"""A CRI (runtime.v1) client that lists containers and writes their cpusets through the container runtime.

The runtime's responses are not trusted: updating an exited container succeeds, and a failed update may be partly
applied while the status still shows the old values. Each setting is therefore sent separately and read back.

With backend `cri` on a read-only cgroup mount, pinfold can remove a container's quota before it has seen a resize. The kubelet
reads the limit from that quota, so the pod's status keeps the old CPU limit until the next resize. A writable mount avoids that.

With backend `cri` and the systemd cgroup driver, shared containers lose the devices that a hook has granted, as they do under
the kubelet's static policy. While the runtime is down, changes of cpusets wait. The default backend is not affected.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import PurePosixPath
from typing import TypeVar

import grpc

from pinfold.enforcement.cgroups.enforcer import CgroupOperations
from pinfold.enforcement.cgroups.errors import (
    CgroupError,
    CgroupGoneError,
    CgroupPermissionError,
    NotEffectiveError,
    PartitionError,
    RuntimeCallError,
    RuntimeUnavailableError,
    run_all_writes,
)
from pinfold.enforcement.cgroups.hierarchy import Hierarchy
from pinfold.enforcement.cgroups.kubepods import has_crun_subgroup
from pinfold.enforcement.cgroups.units import UnitWriter, is_runtime_scope
from pinfold.enforcement.rules.leftovers import Cpuset, StoredSpec
from pinfold.model.cgroup_names import ContainerCgroup, parse_cgroup
from pinfold.model.cgroup_settings import CFS_PERIOD_US, EVERY_SETTING, Observed, Settings, lacking, normalize_quota
from pinfold.model.cpuset import CPUListError, CPUSet
from pinfold.proto import cri_runtime_v1_pb2 as cri
from pinfold.proto import cri_runtime_v1_pb2_grpc as cri_grpc
from pinfold.support.process.bounded_calls import BoundedCalls

POD_UID = "io.kubernetes.pod.uid"  # the kubelet's labels (pkg/kubelet/types/labels.go)
CONTAINER_NAME = "io.kubernetes.container.name"
_POD_NAME_LABELS = ("io.kubernetes.pod.namespace", "io.kubernetes.pod.name")
_GRACE_PERIOD = "io.kubernetes.pod.terminationGracePeriod"  # the kubelet's annotation of a container, in seconds
_DEFAULT_GRACE_SECONDS = 30
MAX_ANSWER = 16 << 20  # bytes; the same limit as the kubelet's client
Request = TypeVar("Request")
Response = TypeVar("Response")
_ALIVE = (cri.CONTAINER_CREATED, cri.CONTAINER_RUNNING)


class CRIClient:
    """A client of the container runtime's CRI socket.

    No new call starts while another is blocked, so that an unresponsive runtime does not stall the reconcile loop.

    endpoint: the socket path, with or without the unix:// prefix.
    timeout_seconds: the gRPC deadline of each call.
    calls: runs the calls in the background. Its timeout is shorter, and limits how long the caller waits.
    max_timeouts: after this many calls have timed out, all further calls fail at once.
    """

    def __init__(
        self,
        endpoint: str,
        timeout_seconds: float = 10.0,
        calls: BoundedCalls | None = None,
        *,
        max_timeouts: float = math.inf,
    ) -> None:
        self._timeouts_left = max_timeouts
        self._calls = calls or BoundedCalls()
        self._path = endpoint.removeprefix("unix://")
        self._timeout = timeout_seconds
        self._channel = grpc.insecure_channel(
            f"unix://{self._path}",
            options=[
                ("grpc.max_receive_message_length", MAX_ANSWER),
                ("grpc.max_reconnect_backoff_ms", 2000),  # a runtime restarts within seconds
                ("grpc.enable_http_proxy", 0),
                ("grpc.http2.bdp_probe", 0),  # bandwidth-delay probing is useless on a local socket
            ],
        )
        self._stub = cri_grpc.RuntimeServiceStub(self._channel)

    def close(self) -> None:
        self._channel.close()

    def version(self) -> str:
        """Return the runtime's name and version, such as "containerd 1.6.20". Raises RuntimeCallError."""
        response = self._call(self._stub.Version, cri.VersionRequest(version="v1"))
        return f"{response.runtime_name} {response.runtime_version}"

    def list_containers(self, has_handler: Callable[[str], bool] | None = None) -> Mapping[str, ContainerCgroup]:
        """Map the ID of each created or running container to its pod UID and container name, from the kubelet's labels.

        Sandboxes are listed after the containers, so that a sandbox created between the two calls is not missed.
        Raises RuntimeCallError.

        has_handler: selects the containers by the runtime handler of their pod.
        """
        containers = self._call(self._stub.ListContainers, cri.ListContainersRequest()).containers
        sandboxes = self._call(self._stub.ListPodSandbox, cri.ListPodSandboxRequest()).items
        uids = {each.id: each.labels.get(POD_UID) or each.metadata.uid for each in sandboxes}
        handlers = {sandbox.id: sandbox.runtime_handler for sandbox in sandboxes}
        found: dict[str, ContainerCgroup] = {}
        for each in containers:
            if has_handler is not None and not has_handler(handlers.get(each.pod_sandbox_id, "")):
                continue
            uid = each.labels.get(POD_UID) or uids.get(each.pod_sandbox_id, "")
            name = each.labels.get(CONTAINER_NAME) or each.metadata.name
            if each.state in _ALIVE and uid and name:
                found[each.id] = ContainerCgroup(uid, name)
        return found

    def read_spec(self, container_id: str, *, with_adjustments: bool = False) -> StoredSpec:
        """Return what the runtime has stored for the container. Raises the same errors as `update`.

        with_adjustments: also find a cpuset that NRI has set at the container's creation. containerd omits that from the status
            until the first update, and shows it only in the much larger verbose response.
        """
        request = cri.ContainerStatusRequest(container_id=container_id, verbose=with_adjustments)
        response = self._call(self._stub.ContainerStatus, request)
        status = response.status
        resources = status.resources.linux
        if not (resources.cpuset_cpus or resources.cpuset_mems):
            resources.MergeFrom(_decode_adjustments(response.info.get("info", "")))
        try:
            cpuset = Cpuset(CPUSet.parse(resources.cpuset_cpus), CPUSet.parse(resources.cpuset_mems).mask)
        except CPUListError as error:
            raise RuntimeCallError(
                self._path, f"container {container_id[:12]} has an invalid cpuset: {error}"
            ) from error
        return StoredSpec(
            cpuset=cpuset,
            quota_us=normalize_quota(resources.cpu_quota, resources.cpu_period),
            shares=resources.cpu_shares,
            memory_bytes=resources.memory_limit_in_bytes,
            started_seconds=status.started_at / 1e9,
            pod="/".join(status.labels[label] for label in _POD_NAME_LABELS if label in status.labels),
        )

    def get_container_cpuset(self, container_id: str) -> CPUSet:
        """Return the CPUs in the container's spec; empty if it has none. Raises the same errors as `update`."""
        return self.read_spec(container_id).cpuset.cpus

    def get_container_quota(self, container_id: str) -> int:
        """Return the CFS quota in the container's spec, or NO_LIMIT. Raises the same errors as `update`."""
        return self.read_spec(container_id).quota_us

    def update(self, container_id: str, resources: cri.LinuxContainerResources) -> None:
        """Update a container's resources.

        Raises CgroupGoneError if the container does not exist, and RuntimeCallError for any other failure.
        """
        request = cri.UpdateContainerResourcesRequest(container_id=container_id, linux=resources)
        self._call(self._stub.UpdateContainerResources, request)

    def update_spec(self, container_id: str, settings: Settings) -> None:
        """Set a container's CPUs, memory nodes and CFS quota in one update, so that a sandbox is resized only once.

        Raises the same errors as `update`.
        """
        resources = cri.LinuxContainerResources()
        for message in _build_update_messages(settings):
            resources.MergeFrom(message)
        self.update(container_id, resources)

    def stop(self, container_id: str) -> None:
        """Stop a container and wait for it to exit. The container is killed after its pod's grace period.

        Raises the same errors as `update`.
        """
        status = self._call(self._stub.ContainerStatus, cri.ContainerStatusRequest(container_id=container_id)).status
        text = status.annotations.get(_GRACE_PERIOD, "")
        grace = int(text) if text.isascii() and text.isdecimal() else _DEFAULT_GRACE_SECONDS
        request = cri.StopContainerRequest(container_id=container_id, timeout=grace)
        with self._translate_grpc_errors():
            self._stub.StopContainer(request, timeout=grace + self._timeout)

    def _call(self, method: grpc.UnaryUnaryMultiCallable[Request, Response], request: Request) -> Response:
        if self._timeouts_left <= 0:
            raise RuntimeUnavailableError(self._path, "not called, because earlier calls have timed out")
        with self._translate_grpc_errors():
            return self._calls.run(self._path, partial(method, request, timeout=self._timeout))

    @contextmanager
    def _translate_grpc_errors(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError as error:
            self._timeouts_left -= 1
            raise RuntimeUnavailableError(self._path, "timed out waiting for the runtime") from error
        except grpc.RpcError as error:
            code, text = error.code(), (error.details() or "")[:500]
            if code is grpc.StatusCode.NOT_FOUND:
                raise CgroupGoneError(self._path, f"the runtime has no such container: {text}") from error
            if code is grpc.StatusCode.DEADLINE_EXCEEDED:
                self._timeouts_left -= 1
            if text.startswith("failed to connect"):  # gRPC repeats the path twice, and ends with the reason
                text = f"cannot connect: {text.rpartition(': ')[2]}"
            if code in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE):
                raise RuntimeUnavailableError(self._path, f"{code.name}: {text}") from error
            rejected = code is grpc.StatusCode.UNKNOWN  # the runtime is up, but runc or the kernel rejected the request
            hint = "check the runtime's log; the agent retries in the next reconcile period" if rejected else None
            raise RuntimeCallError(self._path, f"{code.name}: {text}", hint=hint) from error


class RuntimeWriter:
    """The enforcement backend `cri`, which writes container cgroups through the runtime.

    Pod and QoS cgroups are written directly, because the CRI cannot update them. The cpusets of these parent cgroups
    keep a new container off exclusive CPUs until the container's own cgroup is written.

    parent_writer: the writer for pod and QoS cgroups; `hierarchy` by default.
    is_migrating: returns whether a `cpuset.mems` write is in progress. If so, cgroups are written directly, because a
        call to the runtime would block systemd.
    """

    def __init__(
        self,
        hierarchy: Hierarchy,
        client: CRIClient,
        parent_writer: CgroupOperations | None = None,
        is_migrating: Callable[[], bool] = lambda: False,
    ) -> None:
        self._hierarchy = hierarchy
        self._client = client
        self._around = parent_writer or hierarchy
        self._is_migrating = is_migrating

    def observe(self, group: PurePosixPath, settings_to_read: Settings = EVERY_SETTING) -> Observed:
        """Read the container's actual settings from its cgroup, not from the runtime."""
        return self._around.observe(group, settings_to_read)

    def prepare_memory_limit(self, group: PurePosixPath, limit_bytes: int) -> int | None:
        return self._hierarchy.prepare_memory_limit(group, limit_bytes)

    def write(self, group: PurePosixPath, settings: Settings) -> None:
        """Send each setting but the quota to the runtime separately, then verify that the cgroup has it.

        Raises the first CgroupError after all settings have been attempted.
        Raises ValueError for an empty cpuset, because the CRI would treat it as "no change".
        """
        parsed = parse_cgroup(group)
        if parsed is None:
            raise RuntimeCallError(str(group), "not a kubelet-managed cgroup, so the runtime cannot write it")
        # crun applies an update to its inner cgroup, but some versions do not update the enclosing scope
        if not parsed.container_id or has_crun_subgroup(self._hierarchy, group):
            self._write_to_cgroupfs(group, settings)
            return
        if settings.mems is not None:
            with suppress(CgroupError):  # the mount may be read-only; the runtime then moves the pages
                self._hierarchy.write(group, Settings(mems=settings.mems))
        if self._is_migrating():
            self._hierarchy.write(group, lacking(self._hierarchy.observe(group), settings))
            return
        writes = [partial(self._update_and_verify, group, parsed.container_id, replace(settings, quota_us=None))]
        if settings.quota_us is not None:
            writes.append(partial(self._write_quota, group, parsed.container_id, Settings(quota_us=settings.quota_us)))
        run_all_writes(writes)

    def _update_and_verify(self, group: PurePosixPath, container_id: str, settings: Settings) -> None:
        self._send_updates(group, container_id, settings)
        try:
            self._verify_applied(group, settings)
        except NotEffectiveError:  # containerd applies the previous settings to a container that it is still starting
            self._send_updates(group, container_id, settings)
            self._verify_applied(group, settings)

    def _write_quota(self, group: PurePosixPath, container_id: str, quota: Settings) -> None:
        """Leave the kubelet's quota in the spec unless the mount is read-only; see `pinfold.enforcement.rules.spec_quotas`."""
        if not lacking(self._hierarchy.observe(group, quota), quota):
            return
        try:
            if isinstance(self._around, UnitWriter) and is_runtime_scope(group):
                self._around.write_scope(group, quota)
            else:
                self._hierarchy.write(group, quota)
        except CgroupPermissionError:
            self._send_updates(group, container_id, quota)

    def write_exclusive(self, units: UnitWriter, group: PurePosixPath, settings: Settings) -> None:
        """Write a cgroup that has exclusive CPUs. Raises the same errors as `write`.

        The static kubelet never updates such a container, so it keeps the devices that a hook added, which an update
        of its systemd scope would revoke. The runtime is therefore called only if it stores another cpuset, or if the
        cgroup file system is read-only.
        """
        if is_runtime_scope(group) and (parsed := parse_cgroup(group)) is not None:
            stored = self._client.read_spec(parsed.container_id).cpuset
            has_other_cpus = stored.cpus and settings.cpus not in (None, stored.cpus)
            has_other_mems = stored.mems and settings.mems not in (None, stored.mems)
            if not (has_other_cpus or has_other_mems):
                with suppress(CgroupPermissionError):
                    units.write_scope(group, settings)
                    return
        self.write(group, settings)

    def _send_updates(self, group: PurePosixPath, container_id: str, settings: Settings) -> None:
        """Send one update request per setting. If any fail, raise the first error after all have been sent."""
        failures: list[CgroupError] = []
        for resources in _build_update_messages(settings):
            try:
                self._client.update(container_id, resources)
            except CgroupError as error:
                failures.append(error)
        if failures:
            # for an exited container, CRI-O returns UNKNOWN and containerd "cannot update a stopped container"
            if not self._hierarchy.exists(group) or not self._hierarchy.list_pids(group):
                raise CgroupGoneError(str(group), f"the container has exited: {failures[0]}")
            raise failures[0]

    def _write_to_cgroupfs(self, group: PurePosixPath, settings: Settings) -> None:
        try:
            self._around.write(group, settings)
        except CgroupPermissionError as error:
            raise CgroupPermissionError(
                str(group),
                f"cannot write {error.path}, and the CRI cannot update this cgroup, so containers start on all CPUs",
                number=error.errno,
                hint="mount /sys/fs/cgroup read-write, or set enforcement.containersOnly: true to write only container cgroups",
            ) from error

    def _verify_applied(self, group: PurePosixPath, settings: Settings) -> None:
        seen = self._hierarchy.observe(group)
        if settings.cpus is not None and not seen.matches_cpuset(settings.cpus):
            found = f"{seen.effective} (configured: {str(seen.cpus)!r})"
            if seen.effective and seen.effective <= self._hierarchy.partition_cpus():
                raise PartitionError(
                    str(group), f"the cgroup is in a cpuset partition, so its tasks still run on CPUs {found}"
                )
            raise NotEffectiveError(
                str(group), f"the runtime accepted CPUs {settings.cpus}, but the container has {found}"
            )
        if settings.mems is not None and seen.mems != settings.mems:
            found = f"{CPUSet(seen.mems)}"
            raise NotEffectiveError(
                str(group),
                f"the runtime accepted memory nodes {CPUSet(settings.mems)}, but the container has {found!r}",
            )


class RuntimeCpusetSyncer:
    """Keeps the cpusets stored in the container runtime up to date, for backend `cgroup`.

    The runtime stores any cpuset that the kubelet's static policy or backend `cri` has set through the CRI, and
    reapplies it on every container update, including a resize. That would take away NUMA nodes that the container has gained.
    On cgroup v1, the kernel also rejects the whole update if the stored CPUs are no longer a subset of the pod's.

    hierarchy_version: on cgroup v2, only NUMA nodes are a reason for an update, and systemd's scopes are left alone.
    """

    def __init__(self, client: CRIClient, hierarchy_version: int = 1) -> None:
        self._client = client
        self._is_v1 = hierarchy_version == 1
        self._stored: dict[str, tuple[Cpuset, Settings]] = {}  # with the cgroup's settings at that time

    def update_stale_cpusets(self, settings: Mapping[PurePosixPath, Settings]) -> None:
        """Update stale cpusets in the runtime. A failed update is retried on the next call."""
        stored = {}
        for group, each in settings.items():
            parsed = parse_cgroup(group)
            if parsed is None or not parsed.container_id or parsed.inner:
                continue
            may_be_stale = (each.cpus or each.mems) if self._is_v1 else each.mems and not is_runtime_scope(group)
            if may_be_stale:
                with suppress(CgroupError):
                    stored[parsed.container_id] = self._sync(parsed.container_id, each), each
        self._stored = stored

    def _sync(self, container_id: str, wanted: Settings) -> Cpuset:
        """Return the cpuset that is stored afterwards."""
        known, before = self._stored.get(container_id, (None, wanted))
        has_shrunk = before.cpus and wanted.cpus and before.cpus - wanted.cpus
        if known is None or (known.cpus and has_shrunk):  # `pinfold release` may have widened it meanwhile
            known = self._client.read_spec(container_id).cpuset
        has_lost_cpus = self._is_v1 and wanted.cpus and not known.cpus <= wanted.cpus
        if not has_lost_cpus and not known.would_confine(Cpuset(mems=wanted.mems or 0)):
            return known
        # The update applies all that is stored, so it replaces both sets.
        update = Settings(wanted.cpus if known.cpus else None, wanted.mems if known.mems else None)
        self._client.update_spec(container_id, update)
        return Cpuset(update.cpus or known.cpus, update.mems or known.mems)


def _decode_adjustments(info: str) -> cri.LinuxContainerResources:
    """Return the cpuset and quota of the OCI spec in a verbose status; nothing if the spec is missing or has no cpuset."""
    with suppress(ValueError, LookupError, TypeError, AttributeError):  # the CRI does not define this JSON
        cpu = json.loads(info)["runtimeSpec"]["linux"]["resources"]["cpu"]
        if cpu.get("cpus") or cpu.get("mems"):
            return cri.LinuxContainerResources(
                cpuset_cpus=cpu.get("cpus"),
                cpuset_mems=cpu.get("mems"),
                cpu_quota=cpu.get("quota"),
                cpu_period=cpu.get("period"),
            )
    return cri.LinuxContainerResources()


def _build_update_messages(settings: Settings) -> list[cri.LinuxContainerResources]:
    """Return one CRI message per setting, because the runtime may apply only part of a message with several settings."""
    calls: list[cri.LinuxContainerResources] = []
    if settings.mems is not None:
        calls.append(cri.LinuxContainerResources(cpuset_mems=_format_nonempty_cpuset(CPUSet(settings.mems))))
    if settings.cpus is not None:
        calls.append(cri.LinuxContainerResources(cpuset_cpus=_format_nonempty_cpuset(settings.cpus)))
    if settings.quota_us is not None:
        calls.append(cri.LinuxContainerResources(cpu_quota=settings.quota_us, cpu_period=CFS_PERIOD_US))
    if settings.shares is not None:
        calls.append(cri.LinuxContainerResources(cpu_shares=settings.shares))
    if settings.memory_bytes is not None:
        calls.append(cri.LinuxContainerResources(memory_limit_in_bytes=settings.memory_bytes))
    return calls


def _format_nonempty_cpuset(ids: CPUSet) -> str:
    if not ids:
        raise ValueError("cannot send an empty cpuset: the runtime would leave the cpuset unchanged")
    return str(ids)
