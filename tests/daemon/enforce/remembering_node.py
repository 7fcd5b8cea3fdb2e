"""A kubelet, a runtime and a systemd around a scripted kernel. Like the real ones, they apply stored cpusets in each update.

The behavior is that of kubelet 1.34, containerd 2.1 with runc 1.4, and systemd 257. `vm:kubelet` has the real programs.
"""

import errno
import os
import re
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from pathlib import Path, PurePosixPath

from pinfold.daemon.gate.plugin import StartGate
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.systemd.client import NoSuchUnitError, SystemdBus
from pinfold.enforcement.cgroups.systemd.drop_ins import TRANSIENT_UNITS
from pinfold.enforcement.formats.nri import ContainerEvent, CreationRejectedError, Event, NRIContainer
from pinfold.model.cgroup_names import Driver, KubepodsCgroup
from pinfold.model.cgroup_settings import NO_LIMIT, Settings
from pinfold.model.cpuset import CPUSet
from pinfold.model.occupancy import STATUS_ANNOTATION
from pinfold.model.pod import QOSClass
from pinfold.pods.sources.listed_pods import PodCache
from pinfold.proto import cri_runtime_v1_pb2 as cri
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.cgroups.scripted_manager import nothing
from tests.enforcement.runtime.sandbox_runtime import sandbox_runtime
from tests.harness.files import write_file
from tests.harness.runtime_names import Runtime, container_leaf
from tests.support.kube import servers
from tests.tools.migration.left_node import STARTED, Containerd

ALL_CPUS, ALL_NODES = CPUSet.parse("0-15"), CPUSet.parse("0-1")
CPUS, MEMS, QUOTA = "AllowedCPUs", "AllowedMemoryNodes", "CPUQuota"
Properties = Mapping[str, str]  # as in a unit file


def _format_quota(millis: int) -> str:
    return f"{millis // 10}%" if millis else ""


class CachingKernel(ScriptedV2):
    """A container uses the memory that it needs. One that reads files also fills its limits with page cache.

    Reclaimed cache returns only with `refill`. Like the real kernel, this one reclaims what it can, and then fails with EAGAIN.
    """

    def __init__(self, root: Path) -> None:
        self.needed: dict[Path, int] = {}  # in bytes, by a container's directory
        self.unwritten: dict[Path, int] = {}
        self.peaks: dict[Path, int] = {}  # an earlier usage
        self.readers: set[Path] = set()
        self.ceilings: dict[Path, int] = {}  # the usage after a reclaim
        super().__init__(root, online=str(ALL_CPUS), possible=str(ALL_CPUS))

    def mkdir(self, path: str | Path) -> None:
        super().mkdir(path)
        if self.linux >= (5, 19):
            write_file(Path(path, "memory.reclaim"), "")

    def read(self, path: str | Path) -> str:
        if not str(path).endswith(("/memory.current", "/memory.stat", "/memory.peak")):
            return super().read(path)
        directory = Path(path).parent
        needed, usage = self.measure(directory)
        peak = max(usage, self.peaks.get(directory, 0))
        cache, unwritten = usage - needed, self.unwritten.get(directory, 0)
        stat = f"anon {needed}\nfile {cache}\ninactive_file {cache}\nfile_writeback {unwritten}"
        return str({"memory.current": usage, "memory.peak": peak, "memory.stat": stat}[Path(path).name])

    def write(self, path: str | Path, text: str) -> None:
        super().write(path, text)
        if Path(path).name == "memory.reclaim":
            needed, usage = self.measure(Path(path).parent)
            self.ceilings[Path(path).parent] = max(usage - int(text), needed)
            if usage - int(text) < needed:
                raise OSError(errno.EAGAIN, "Resource temporarily unavailable")

    def refill(self, size_bytes: int) -> None:
        self.ceilings = {directory: ceiling + size_bytes for directory, ceiling in self.ceilings.items()}

    def read_bytes(self, path: Path) -> int:
        return int(self.read(path).replace("max", str(1 << 62)))

    def measure(self, directory: Path) -> tuple[int, int]:
        """Return the needed memory and the usage."""
        limit = min(self.read_bytes(directory / name) for name in ("memory.max", "memory.high"))
        below = [self.measure(directory / name) for name in self.children(directory)]
        needed = self.needed.get(directory, 0) + sum(needed for needed, _ in below)
        wanted = limit if directory in self.readers else sum(usage for _, usage in below)
        return needed, max(needed, min(wanted, limit, self.ceilings.get(directory, limit)))


class Cgroupfs:
    """The cgroupfs driver, which writes only what an update names, and remembers nothing."""

    def __init__(self, kernel: ScriptedV2) -> None:
        self.kernel = kernel
        self._hierarchy = detect_hierarchy(kernel.root, kernel)

    def create(self, group: PurePosixPath, properties: Properties) -> None:
        self._hierarchy.create(group)
        self._write(group, properties)

    def update(self, group: PurePosixPath, properties: Properties) -> None:
        self._write(group, properties)

    def remove(self, group: PurePosixPath) -> None:
        shutil.rmtree(self.kernel.root / group)

    def daemon_reload(self) -> None:
        """No unit has these cgroups."""

    def let_time_pass(self) -> None:
        """No update has a time."""

    def accepts_quota(self, group: PurePosixPath, millis: int) -> bool:
        return self.kernel.accepts_quota(self.kernel.root / group, 100 * millis)

    def _write(self, group: PurePosixPath, properties: Properties) -> None:
        for name, text in properties.items():
            file = {CPUS: "cpuset.cpus", MEMS: "cpuset.mems", QUOTA: "cpu.max"}[name]
            value = text if name != QUOTA else f"{int(text[:-1]) * 1000 if text else 'max'} 100000"
            with suppress(OSError):  # systemd only logs a value that the kernel rejects
                if self.kernel.read(self.kernel.root / group / file) != value:
                    self.kernel.write(self.kernel.root / group / file, value)


class Systemd(Cgroupfs):
    """Applies all loaded properties of a unit when one is set, and loads the drop-ins in a daemon-reload."""

    def __init__(self, kernel: ScriptedV2, root: Path) -> None:
        super().__init__(kernel)
        self._transient = root / TRANSIENT_UNITS
        self._transient.mkdir(parents=True)
        self._loaded: dict[PurePosixPath, dict[str, str]] = {}
        self._recent: list[Path] = []  # the drop-ins that the kubelet or the runtime has just written
        self._reloaded_seconds = 0

    def create(self, group: PurePosixPath, properties: Properties) -> None:
        (self._transient / group.name).touch()
        self._loaded[group] = {CPUS: "", MEMS: "", QUOTA: "", **properties}
        super().create(group, properties)

    def update(self, group: PurePosixPath, properties: Properties) -> None:
        self._set(group, properties)
        weight = self._transient / f"{group.name}.d/50-CPUWeight.conf"
        weight.touch()
        os.utime(weight, (time.time() + 3600,) * 2)
        self._recent.append(weight)

    def remove(self, group: PurePosixPath) -> None:
        for unit in [unit for unit in self._loaded if unit.is_relative_to(group)]:
            (self._transient / unit.name).unlink()
            del self._loaded[unit]
        super().remove(group)

    def daemon_reload(self) -> None:
        self._reloaded_seconds = STARTED + 1
        for group, loaded in self._loaded.items():
            for path in self._transient.glob(f"{group.name}.d/*.conf"):
                loaded.update(re.findall(r"^(\w+)=(.*)", path.read_text(), re.MULTILINE))
            self._write(group, loaded)

    def let_time_pass(self) -> None:
        """Make the updates old. Until then, they stay recent however slow the test is."""
        while self._recent:
            os.utime(self._recent.pop(), (STARTED + 1,) * 2)

    def answer(self, unit: str, member: str, body: tuple) -> tuple:
        """Handle a call of pinfold."""
        if body[1] == "UnitsLoadTimestamp":
            return (("t", self._reloaded_seconds * 10**6),)
        if member == "Get" and body[1] not in (CPUS, MEMS):
            return nothing(member, body)[1]
        group = next((group for group in self._loaded if group.name == unit), None)
        if group is None:
            raise NoSuchUnitError(unit, "not loaded")
        if member == "Get":
            return (("ay", CPUSet.parse(self._loaded[group][body[1]]).mask.to_bytes(8, "little")),)
        properties = {}
        for name, (_, value) in body[2]:
            if name in (CPUS, MEMS):
                properties[name] = str(CPUSet(int.from_bytes(value, "little")))
            else:
                assert name == "CPUQuotaPerSecUSec"
                properties[QUOTA] = _format_quota(0 if value >> 63 else value // 1000)
        self._set(group, properties)
        return ()

    def _write(self, group: PurePosixPath, properties: Properties) -> None:
        super()._write(group, properties)
        if self.kernel.read(high := self.kernel.root / group / "memory.high") != "max":
            self.kernel.write(high, "max")

    def _set(self, group: PurePosixPath, properties: Properties) -> None:
        drop_ins = self._transient / f"{group.name}.d"
        drop_ins.mkdir(exist_ok=True)
        for name, text in properties.items():
            (drop_ins / f"50-{name}.conf").write_text(f"{name}={text}\n")
        self._loaded[group].update(properties)
        self._write(group, self._loaded[group])


class DirectBus(SystemdBus):
    """Calls a `Systemd` in the caller's thread. `around_change` returns the context of each call that changes a unit."""

    def __init__(self, root: Path, manager: Cgroupfs, around_change: Callable) -> None:
        super().__init__(root)
        self._manager = manager
        self._around_change = around_change

    def is_listening(self) -> bool:
        return isinstance(self._manager, Systemd)

    def _call(self, subject, interface, member, signature, body, path=""):
        if member == "Get":
            return self._manager.answer(subject, member, body)
        with self._around_change(subject):
            return self._manager.answer(subject, member, body)


@dataclass(frozen=True)
class Size:
    """A container's requests; in a Guaranteed pod also its limits. `millis` is 0 if it has only the pod's resources."""

    millis: int
    mib: int = 64


POD = ""  # the key of the pod-level resources among a pod's sizes
BLOCKED, REJECTED = "cannot decrease memory limits", "failed to write the CFS quota: invalid argument"


@dataclass(eq=False)
class KubeletPod:
    """The containers start in the order of `allocated`. One named "init" ends before the next starts."""

    uid: str
    qos: QOSClass
    allocated: dict[str, Size]
    pod_millis: int = 0  # the first size of its pod-level resources
    name: str = ""  # by default, the UID
    requested: dict[str, Size] = field(default_factory=dict)  # the changes of the spec that are not admitted
    verdict: str = ""  # on those: "Deferred" or "Infeasible"; "" until the kubelet has decided
    generation: int = 1
    actual: dict[str, Size] = field(init=False)  # differs from `allocated` during a resize
    is_blocked: bool = False  # the allocated memory is below the usage
    error: str = ""  # of the last attempt to apply the allocated sizes
    ids: dict[str, str] = field(default_factory=dict)  # of the containers that the runtime has created
    running: set[str] = field(default_factory=set)
    finished: dict[str, str] = field(default_factory=dict)  # the ID of the init container, once it has ended
    has_sandbox: bool = False
    is_deleted: bool = False  # by force, so that it still runs
    resize_policies: dict[str, list[dict]] = field(default_factory=dict)  # by container; the fake kubelet ignores them
    annotation: str = ""  # the status that an agent has last published

    def __post_init__(self) -> None:
        if self.pod_millis:
            self.allocated.setdefault(POD, Size(self.pod_millis, 256))
        self.actual = dict(self.allocated)

    @property
    def containers(self) -> list[str]:
        return [name for name in self.allocated if name != POD]

    @property
    def next_container(self) -> str | None:
        return next((name for name in self.containers if name not in self.running and name not in self.finished), None)

    def request_millis(self, sizes: Mapping[str, Size]) -> int:
        """Return the CPU request that the scheduler counts for these sizes."""
        millis = {name: size.millis for name, size in sizes.items()}
        init = millis.pop("init", 0)
        return millis.get(POD) or max(init, sum(millis.values()))

    def limit_millis(self, name: str | None = None, sizes: Mapping[str, Size] | None = None) -> int:
        """Return the CPU limit of a container or of the pod, by default the applied one; 0 if there is none."""
        sizes = sizes or self.actual
        if self.qos is not QOSClass.GUARANTEED or name == "debug":
            return 0
        if name is None:
            return self.request_millis(sizes)
        return sizes[name].millis or sizes.get(POD, Size(0)).millis

    def limit_bytes(self, name: str | None, sizes: Mapping[str, Size]) -> int:
        """Return the memory limit of a container or of the pod; 0 if there is none."""
        mib = {each: size.mib for each, size in sizes.items() if size.millis}
        if self.qos is not QOSClass.GUARANTEED or name == "debug":
            return 0
        if name is not None:
            return (mib.get(name) or mib[POD]) << 20
        init = mib.pop("init", 0)
        return (mib.get(POD) or max(init, sum(mib.values()))) << 20

    def encode(self) -> dict:
        """Return the pod as the API server sends it."""
        listed = servers.pod(self.name or self.uid, uid=self.uid)
        listed["metadata"]["generation"] = self.generation
        if self.annotation:
            listed["metadata"]["annotations"] = {STATUS_ANNOTATION: self.annotation}
        spec = listed["spec"] = {"nodeName": "n1"}
        for name, size in (self.allocated | self.requested).items():
            if name == POD:
                spec["resources"] = self._encode_size(size)
            else:
                key = "initContainers" if name == "init" else "containers"
                spec.setdefault(key, []).append({"name": name, "resources": self._encode_size(size)})
                if name in self.resize_policies:
                    spec[key][-1]["resizePolicy"] = self.resize_policies[name]
        listed["status"] = self._encode_status()
        return listed

    def _encode_size(self, size: Size) -> dict:
        amounts = {"cpu": f"{size.millis}m", "memory": f"{size.mib}Mi"}
        keys = ("requests", "limits") if self.qos is QOSClass.GUARANTEED else ("requests",)
        return dict.fromkeys(keys, amounts) if size.millis else {}

    def _encode_status(self) -> dict:
        def encode_sizes(name):
            allocated = self._encode_size(self.allocated[name]).get("requests", {})
            return {"allocatedResources": allocated, "resources": self._encode_size(self.actual[name])}

        status = {"phase": "Running" if self.running - {"init"} else "Pending", "qosClass": self.qos.value}
        status["observedGeneration"] = self.generation - bool(self.requested and not self.verdict)
        conditions = status["conditions"] = []
        if self.verdict:
            conditions.append({"type": "PodResizePending", "status": "True", "reason": self.verdict})
        if self.actual != self.allocated:
            error = {"reason": "Error", "message": self.error} if self.error else {}
            conditions.append({"type": "PodResizeInProgress", "status": "True", **error})
        if POD in self.allocated and self.has_sandbox:
            status |= encode_sizes(POD)
        for name, instance in (self.finished | {name: self.ids[name] for name in sorted(self.running)}).items():
            state = {"terminated": {"exitCode": 0}} if name in self.finished else {"running": {}}
            entry = {"name": name, "containerID": f"containerd://{instance}", "state": state}
            if name in self.allocated:
                entry |= encode_sizes(name)
            kinds = {"init": "initContainerStatuses", "debug": "ephemeralContainerStatuses"}
            status.setdefault(kinds.get(name, "containerStatuses"), []).append(entry)
        return status


class RememberingNode:
    """The kubelet's operations, and the pod source that reports them. `gate` is the NRI plugin while it is connected."""

    name = "kubelet"

    def __init__(self, root: Path, driver: Driver, linux: tuple[int, int], runtime: Containerd) -> None:
        self.kernel = CachingKernel(root / "cgroup")
        self.kernel.linux = linux
        self.manager = Systemd(self.kernel, root) if driver is Driver.SYSTEMD else Cgroupfs(self.kernel)
        self.runtime = runtime
        self.pods: dict[str, KubeletPod] = {}
        self.gate: StartGate | None = None
        self.on_report: Callable[[], None] = lambda: None
        self._driver = driver
        self._top = KubepodsCgroup.from_cgroup_root(driver)
        self._cache = PodCache(self.name)
        self._cache.replace([])
        self._count = 0
        runtime.apply = self._apply_update
        for qos in (QOSClass.GUARANTEED, QOSClass.BURSTABLE, QOSClass.BEST_EFFORT):
            self.manager.create(self._top.qos_cgroup_path(qos), {})

    # --- the pod source ---

    def view(self):
        return self._cache.build_source_view(time.monotonic())

    def refresh(self) -> None:
        """A watch has nothing to fetch."""

    def refresh_until(self, is_listed) -> None:
        """A watch has nothing to fetch."""

    def report(self, pod: KubeletPod) -> None:
        self.deliver(pod.encode())

    def deliver(self, encoded: dict) -> None:
        self._cache.put(encoded)
        self.on_report()

    # --- the kernel ---

    def cgroup(self, pod: KubeletPod, name: str | None = None) -> PurePosixPath:
        group = self._top.pod_cgroup_path(pod.qos, pod.uid)
        return group if name is None else group / container_leaf(self._driver, Runtime.CONTAINERD, pod.ids[name])

    def read_effective(self, pod: KubeletPod, name: str | None, kind: str = "cpus") -> CPUSet:
        return CPUSet.parse(self.kernel.read(f"{self.kernel.root}/{self.cgroup(pod, name)}/cpuset.{kind}.effective"))

    def read_quota_us(self, pod: KubeletPod, name: str | None) -> int:
        quota = self.kernel.read(self.kernel.root / self.cgroup(pod, name) / "cpu.max").split()[0]
        return NO_LIMIT if quota == "max" else int(quota)

    def directory(self, pod: KubeletPod, name: str | None) -> Path:
        return self.kernel.root / self.cgroup(pod, name)

    def list_running(self) -> list[tuple[KubeletPod, str]]:
        return [(pod, name) for pod in self.pods.values() for name in sorted(pod.running)]

    # --- the kubelet ---

    def run_sandbox(self, pod: KubeletPod) -> None:
        self.manager.create(self.cgroup(pod), {QUOTA: _format_quota(pod.limit_millis())})
        pause = container_leaf(self._driver, Runtime.CONTAINERD, _sandbox_id(pod))
        self._run_process(self.cgroup(pod) / pause, {})
        self.runtime.add(pod.uid, "")
        pod.has_sandbox = True
        self._send(Event.RUN_POD_SANDBOX, pod)

    def create(self, pod: KubeletPod, name: str) -> None:
        """Create a container, unless the plugin holds it."""
        self._count += 1
        instance = pod.ids[name] = sha256(b"%d" % self._count).hexdigest()
        self.runtime.specs[instance] = cri.LinuxContainerResources(cpu_quota=100 * pod.limit_millis(name))
        try:
            self._adjust_spec(instance, self._send(Event.CREATE_CONTAINER, pod, name))
        except CreationRejectedError:
            del self.runtime.specs[pod.ids.pop(name)]

    def start(self, pod: KubeletPod, name: str) -> None:
        self.runtime.containers[pod.ids[name]] = pod.uid, name
        self._run_process(self.cgroup(pod, name), self._read_spec(pod.ids[name]))
        self._write_memory_limits(pod, name)
        self._send(Event.START_CONTAINER, pod, name)
        pod.running.add(name)

    def stop(self, pod: KubeletPod, name: str) -> None:
        if name in pod.running:
            pod.running.remove(name)
            self.manager.remove(self.cgroup(pod, name))
            del self.runtime.containers[pod.ids[name]]
            self._send(Event.STOP_CONTAINER, pod, name)
        self._send(Event.REMOVE_CONTAINER, pod, name)
        del self.runtime.specs[pod.ids.pop(name)]

    def delete(self, pod: KubeletPod) -> None:
        for name in list(pod.ids):
            self.stop(pod, name)
        if pod.has_sandbox:
            self.manager.remove(self.cgroup(pod))
            self._send(Event.REMOVE_POD_SANDBOX, pod)
        del self.pods[pod.uid]
        self.delete_by_force(pod)

    def delete_by_force(self, pod: KubeletPod) -> None:
        pod.is_deleted = True
        self._cache.mark_deleted(pod.uid)
        self.on_report()

    def actuate_resize(self, pod: KubeletPod, pause: Callable[[], None] = lambda: None) -> None:
        """Try to apply the allocated sizes, and set `pod.error`. `pause` is called between the writes.

        Memory comes first, in updates that repeat the old quota. The pod's quota grows before its containers', and shrinks after
        them. A removed quota counts as the lowest.
        """

        def update_container(name: str, size: Size, limit_millis: int) -> bool:
            if not self.manager.accepts_quota(self.cgroup(pod, name), limit_millis):
                return False
            pod.actual[name] = size
            self._write_memory_limits(pod, name)
            self.update(pod, name, cpu_quota=100 * limit_millis)
            pause()
            return True

        def update_pod() -> bool:
            if not self.manager.accepts_quota(self.cgroup(pod), limits[None]):
                return False
            self.manager.update(self.cgroup(pod), {QUOTA: _format_quota(limits[None])})
            pause()
            return True

        pod.error = BLOCKED if pod.is_blocked or self._is_usage_above_new_limit(pod) else ""
        if pod.error or pod.actual == pod.allocated:
            return
        limits = {name: pod.limit_millis(name, pod.allocated) for name in (*pod.containers, None)}
        running = [name for name in pod.containers if name in pod.running]
        steps, of_cpu = [], []
        for name in sorted(running, key=lambda name: limits[name] > pod.limit_millis(name)):
            old, new = pod.actual[name], pod.allocated[name]
            if new.mib != old.mib:
                steps.append(partial(update_container, name, Size(old.millis, new.mib), pod.limit_millis(name)))
            if new.millis != old.millis or limits[name] != pod.limit_millis(name):
                of_cpu.append(partial(update_container, name, new, limits[name]))
        is_growing = 100 * limits[None] > self.read_quota_us(pod, None)
        steps += [update_pod, *of_cpu] if is_growing else [*of_cpu, update_pod]
        if all(step() for step in steps):
            pod.actual = dict(pod.allocated)
        else:
            pod.error = REJECTED

    def _is_usage_above_new_limit(self, pod: KubeletPod) -> bool:
        for name in (*pod.running, None) if pod.has_sandbox else ():
            limit = pod.limit_bytes(name, pod.allocated)
            if limit < pod.limit_bytes(name, pod.actual) and self.kernel.measure(self.directory(pod, name))[1] >= limit:
                return True
        return False

    def _write_memory_limits(self, pod: KubeletPod, name: str) -> None:
        for subject in (name, None):
            if limit := pod.limit_bytes(subject, pod.actual):
                write_file(self.directory(pod, subject) / "memory.max", f"{limit}\n")

    def update(self, pod: KubeletPod, name: str, **resources) -> None:
        self.runtime.specs[pod.ids[name]].MergeFrom(cri.LinuxContainerResources(**resources))
        self._apply_update(pod.ids[name])

    def update_qos_cgroup(self) -> None:
        self.manager.update(self._top.qos_cgroup_path(QOSClass.BURSTABLE), {})

    # --- the runtime ---

    def list_containers(self) -> list[NRIContainer]:
        return [self._describe(pod, name) for pod in self.pods.values() for name in pod.ids]

    def _apply_update(self, instance: str) -> None:
        uid, name = self.runtime.containers[instance]
        pod = self.pods[uid]
        self._adjust_spec(instance, self._send(Event.UPDATE_CONTAINER, pod, name))
        self.manager.update(self.cgroup(pod, name), self._read_spec(instance))
        self._send(Event.POST_UPDATE_CONTAINER, pod, name)

    def _adjust_spec(self, instance: str, settings: Settings | None) -> None:
        if settings is not None:
            sets = {"cpuset_cpus": str(settings.cpus or ""), "cpuset_mems": str(CPUSet(settings.mems or 0))}
            self.runtime.specs[instance].MergeFrom(cri.LinuxContainerResources(**sets, cpu_quota=settings.quota_us))

    def _read_spec(self, instance: str) -> Properties:
        spec = self.runtime.specs[instance]
        sets = {name: text for name, text in ((MEMS, spec.cpuset_mems), (CPUS, spec.cpuset_cpus)) if text}
        return {**sets, QUOTA: _format_quota(max(spec.cpu_quota, 0) // 100)}

    def _run_process(self, group: PurePosixPath, properties: Properties) -> None:
        self.manager.create(group, properties)
        self.kernel.run(group, 100 + len(self.kernel.alive))

    def _describe(self, pod: KubeletPod, name: str) -> NRIContainer:
        spec = self.runtime.specs[pod.ids[name]]
        millis = pod.actual.get(name, Size(0)).millis
        container = NRIContainer(pod.ids[name], name, pod.uid, f"default/{pod.uid}", pod.qos, millis)
        return replace(
            container,
            is_created=name not in pod.running,
            quota_us=spec.cpu_quota or NO_LIMIT,
            cpus=CPUSet.parse(spec.cpuset_cpus),
            mems=CPUSet.parse(spec.cpuset_mems).mask,
            sandbox_id=_sandbox_id(pod),
        )

    def _send(self, event: Event, pod: KubeletPod, name: str | None = None) -> Settings | None:
        if self.gate is None:
            return None
        container = None if name is None else self._describe(pod, name)
        return self.gate.handle_event(ContainerEvent(event, pod.uid, pod.qos, container, sandbox_id=_sandbox_id(pod)))


def _sandbox_id(pod: KubeletPod) -> str:
    return sha256(pod.uid.encode()).hexdigest()


@contextmanager
def remembering_node(root: Path, driver: Driver, linux: tuple[int, int]) -> Iterator[RememberingNode]:
    with sandbox_runtime(root / "cri.sock", Containerd) as runtime:
        yield RememberingNode(root, driver, linux, runtime)
