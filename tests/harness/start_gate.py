"""Runs the start gate between a fake runtime, a scripted kernel and a fake kubelet."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from pinfold.daemon.decide.state import StateManager
from pinfold.daemon.enforce.passes import Enforcement
from pinfold.daemon.gate.plugin import StartGate
from pinfold.daemon.gate.specs import GateOptions
from pinfold.daemon.gate.starts import StartRequest
from pinfold.daemon.gate.waits import LoopAccess
from pinfold.daemon.inbox import Inbox
from pinfold.daemon.observe.observer import PodSources
from pinfold.enforcement.cgroups.enforcer import CgroupEnforcer
from pinfold.enforcement.cgroups.hierarchy import detect_hierarchy
from pinfold.enforcement.cgroups.kubepods import KubeletCgroups
from pinfold.enforcement.passes.progress import Progress
from pinfold.enforcement.target import EnforcementTarget
from pinfold.model.cgroup_names import ContainerCgroup, Driver
from pinfold.model.pod import QOSClass
from pinfold.pods.desired import DesiredPod
from pinfold.pods.sources.source import SourceView
from pinfold.proto import nri_v1alpha1_pb2 as nri
from pinfold.status.series import Counters
from pinfold.support.process.bounded_calls import BoundedCalls
from pinfold.support.servers.health import HealthChecks
from tests.daemon.loops import looping
from tests.enforcement.cgroups.scripted_cgroup2 import ScriptedV2
from tests.enforcement.runtime.nri_runtime import FakeRuntime
from tests.harness.cgroup_paths import pod_cgroup
from tests.harness.state_managers import started
from tests.harness.waiting import wait_until
from tests.policies.nodes import pod

ID = "c" * 64


class WatchedProgress(Progress):
    """The real progress, recording that the gate has had to wait for the loop."""

    was_awaited = False

    def wait_for(self, is_done: Callable[[], bool], due: float) -> bool:
        self.was_awaited |= not is_done()
        return super().wait_for(is_done, due)


@dataclass(kw_only=True)
class Cgroups(Enforcement):
    """The real enforcement, recording which containers the loop has checked for the gate."""

    pinned: list[str] = field(default_factory=list)

    def pin_container(self, target: EnforcementTarget, container_id: str, key: ContainerCgroup) -> None:
        super().pin_container(target, container_id, key)
        self.pinned.append(f"{key.pod}/{key.container}")


class Kernel(ScriptedV2):
    """As in a real kernel, the gate's thread never reads a file that the loop has half written."""

    _lock = threading.RLock()

    def read(self, path: str | Path) -> str:
        with self._lock:
            return super().read(path)

    def write(self, path: str | Path, text: str) -> None:
        with self._lock:
            super().write(path, text)


class Kubelet:
    """A pod source that blocks the loop while `free` is clear."""

    name = "kubelet"

    def __init__(self) -> None:
        self.pods = [pod("db", cpu="1"), pod("small", cpu="500m")]
        self.free, self.blocked, self.refreshed = threading.Event(), threading.Event(), threading.Event()
        self.free.set()
        self.fields = {}  # of DesiredPod, by UID
        self.instances = {}
        self.synced = True

    def view(self) -> SourceView:
        if not self.free.is_set() and threading.current_thread().name != "nri":
            self.blocked.set()
            assert self.free.wait(60)
        wanted = tuple(DesiredPod(each, "kubelet", **self.fields.get(each.uid, {})) for each in self.pods)
        return SourceView(wanted, synced=self.synced, instances=self.instances, heard=1.0)

    def refresh(self) -> None:
        self.refreshed.set()


def loop_access(state_manager: StateManager, enforcement: Enforcement, **functions) -> LoopAccess:
    """Connect a gate to this state and backend. The functions that are not given do nothing."""
    idle = dict.fromkeys(("submit", "wake", "poll", "follow_resize", "find_pod", "wait_for_host"), lambda *_: None)
    return LoopAccess(
        get_snapshot=lambda: state_manager.snapshot,
        progress=enforcement.progress,
        writer=enforcement.build_start_writer(),
        describe_save_delay=state_manager.describe_save_delay,
        **idle | functions,
    )


class Node:
    """A runtime, a scripted kernel and a kubelet around the gate."""

    def __init__(
        self, folder: Path, state_manager: StateManager, name: str, wait: float, *, has_cri=False, **options: bool
    ) -> None:
        self.runtime = FakeRuntime(folder / "nri.sock", name=name)
        self.kernel = Kernel(folder / "cgroup")
        hierarchy = detect_hierarchy(self.kernel.root, self.kernel)
        self.runtime_listings = 0
        groups = KubeletCgroups(hierarchy, query_runtime=self.list_containers if has_cri else None)
        enforcer = CgroupEnforcer(hierarchy, groups.find, time.monotonic)
        self.cgroups = Cgroups(enforcer=enforcer, hierarchy=hierarchy, kubelet=groups, root=folder)
        self.cgroups.progress = self.progress = WatchedProgress()
        self.kubelet, self.inbox, self.counters = Kubelet(), Inbox(), Counters()
        self.requests: list[StartRequest] = []
        self.woken, self.events = 0, []
        self.followed: list[tuple[str, bool]] = []  # the calls of `follow_resize`
        settings = GateOptions(socket=self.runtime.path, wait_seconds=wait, **options)
        find = PodSources([self.kubelet], HealthChecks()).find_pod
        self.state_manager = state_manager
        self.host_waits: list[float] = []
        loop = loop_access(
            state_manager,
            self.cgroups,
            submit=self.submit,
            wake=self.wake,
            poll=self.kubelet.refresh,
            follow_resize=lambda *call: self.followed.append(call),
            find_pod=find,
            wait_for_host=lambda cpus, seconds: self.host_waits.append(seconds),
        )
        self.gate = StartGate(settings, loop, self.counters)

    def list_containers(self) -> dict[str, ContainerCgroup]:
        self.runtime_listings += 1
        return {}

    def submit(self, start: StartRequest) -> None:
        self.requests.append(start)
        self.inbox.submit(start)

    def wake(self) -> None:
        self.woken += 1
        self.inbox.notify()

    def block_loop(self) -> None:
        self.kubelet.free.clear()
        self.inbox.notify()
        wait_until(self.kubelet.blocked.is_set)

    def begin_start(self, thread: Executor, start: nri.StartContainerRequest, look: Callable[[], object]) -> Future:
        """Return once the container has started or waits for the loop. The result is what `look` sees at its start."""

        def start_and_look() -> object:
            self.runtime.call("StartContainer", start)
            return look()

        self.progress.was_awaited = False
        seen = thread.submit(start_and_look)
        wait_until(lambda: seen.done() or self.progress.was_awaited)
        return seen

    def list_pod(self, listed, **fields) -> None:
        """Add or replace a pod, and wait for the decision."""
        self.kubelet.fields[listed.uid] = fields
        self.kubelet.pods = [*(each for each in self.kubelet.pods if each.uid != listed.uid), listed]
        self.daemon.call("look", {})

    def create_cgroup(self, uid: str, qos=QOSClass.GUARANTEED, instance=ID) -> Path:
        group = pod_cgroup(Driver.CGROUPFS, qos, uid) / instance
        self.cgroups.hierarchy.create(group)
        self.kernel.run(group, 100 + len(self.kernel.alive))
        return self.kernel.root / group

    def started(self) -> dict[str, int]:
        """Return the start outcomes of the containers."""
        ((_, values),) = (each for each in self.counters.totals() if each[0].name == "pinfold_container_starts_total")
        return {outcome: count for (outcome,), count in values.items() if count}


def request(
    uid: str, cpus: float = 1, parent: str = "/kubepods/pod{uid}", *, name="app", instance=ID, **fields
) -> nri.StartContainerRequest:
    shares = nri.LinuxResources(cpu=nri.LinuxCPU(shares=nri.OptionalUInt64(value=int(cpus * 1024) or 2)))
    return nri.StartContainerRequest(
        pod=nri.PodSandbox(
            id="p" * 64,
            name=uid,
            uid=uid,
            namespace="demo",
            linux=nri.LinuxPodSandbox(cgroup_parent=parent.format(uid=uid)),
        ),
        container=nri.Container(id=instance, name=name, linux=nri.LinuxContainer(resources=shares), **fields),
    )


def list_causes(caplog) -> list[str]:
    """Return what the log says about each container that started unpinned."""
    return [record.facts["why"] for record in caplog.records if record.getMessage() == "a container starts unpinned"]


@contextmanager
def gated(
    folder: Path,
    under=None,
    *,
    name="containerd",
    wait=10.0,
    connect=True,
    outputs=None,
    prepare=None,
    disk=None,
    **options,
) -> Iterator[Node]:
    with started(folder / "state", under, disk, disk and BoundedCalls(60)) as state_manager:
        node = Node(folder, state_manager, name, wait, **options)
        node.kubelet.synced = connect  # otherwise from the second iteration on, as a real source
        if prepare is not None:  # before the first iteration
            prepare(node)
        outputs = {"announce": node.events.append, **(outputs or {})}
        with looping(
            state_manager, node.cgroups, node.kubelet, inbox=node.inbox, gate=node.gate, **outputs
        ) as node.daemon:
            node.kubelet.synced = True
            node.gate.start()
            try:
                if connect:
                    node.runtime.shake_hands(timeout_millis=60_000)
                node.daemon.call("status", {})  # the iteration that the handshake caused is over
                yield node
            finally:
                node.kubelet.free.set()
                node.gate.stop()
                node.runtime.close()
