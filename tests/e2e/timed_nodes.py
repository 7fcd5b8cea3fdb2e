"""Workers on which the benchmarks of `benchmarks.cluster` time what users wait for. Each method returns milliseconds."""

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import count
from pathlib import Path

import grpc

from pinfold.daemon.control.client import ControlClient
from pinfold.model.cpuset import CPUSet
from pinfold.proto import podresources_v1_pb2 as v1
from pinfold.proto.podresources_v1_pb2_grpc import PodResourcesListerStub
from tests.e2e import claims
from tests.e2e.api import API, PODS
from tests.e2e.cluster import NODE, Cluster
from tests.e2e.guide import INSTALLATION, Guide
from tests.e2e.node import POLLING, TIMEOUT_SECONDS, Node, allowed_cpus
from tests.e2e.workloads import ONE_CPU, assert_pinned, pod, program
from tests.harness.waiting import wait_for_value, wait_until
from tests.systemd.cache import memory_directory
from tests.topology.sysfs.sysfs_tree import regular, write_tree

KUBELET, PINFOLD = "static kubelet", "pinfold"
_SETTINGS = 'reservedSystemCPUs: "0"\nmaxPods: 300\n'
_STATIC = "cpuManagerPolicy: static\ntopologyManagerPolicy: best-effort\n"
_SHARED = {"requests": {"cpu": "0", "memory": "8Mi"}}
_HALF_A_CPU = {"limits": {"cpu": "500m", "memory": "64Mi"}}
_WITH_STACKS = {"limits": {"cpu": "500m", "memory": "256Mi"}}
_SHARES_OF_ONE_CPU = 1024
_OFTEN = {"timeout": TIMEOUT_SECONDS, "interval": 0.05}
_QUIET_SECONDS, _QUIET_CPUS = 0.3, 0.1  # an idle worker uses about 0.03 CPUs
_SHOWN_MACHINE = "/run/pinfold/machine"
_numbers = count()


@dataclass(frozen=True)
class Growth:
    """The milliseconds from the API request for a pod's larger size until each of its effects."""

    pinned: float  # its container has an exclusive CPU
    vacated: float  # all resident pods have left that CPU
    updated: float = 0.0  # the runtime has applied the new request, in a resize


def _read_cpus(cpuset: Path) -> CPUSet:
    return CPUSet.parse(cpuset.read_text())


def _have_left(cpusets: Sequence[Path], cpus: CPUSet) -> bool:
    return not any(_read_cpus(each) & cpus for each in cpusets)


def _time_conditions(*conditions: Callable[[], bool]) -> list[float]:
    """Return the Unix time at which each condition was first true."""
    times: dict[Callable[[], bool], float] = {}

    def have_all_held() -> bool:
        for condition in conditions:
            if condition not in times and condition():
                times[condition] = time.time()
        return len(times) == len(conditions)

    wait_until(have_all_held, "the new CPUs", timeout=TIMEOUT_SECONDS, interval=0.002)
    return [times[condition] for condition in conditions]


class TimedNode:
    def __init__(self, api: API, node: Node, role: str) -> None:
        self._api, self.node, self.role, self._resident = api, node, role, []
        self._root = Path(f"/proc/{(node.directory / 'unshare.pid').read_text().strip()}/root")
        self._neighbors: Sequence[TimedNode] = ()
        own = role == PINFOLD
        self.socket = (
            self._root / "run/pinfold" if own else node.directory / "var/lib/kubelet"
        ) / "pod-resources/kubelet.sock"

    def _create(self, resources, **spec):
        manifest = pod(f"pod-{next(_numbers)}", resources, nodeName=self.node.name, **spec)
        return self._api.request("POST", PODS, manifest)["metadata"]

    def _find_log(self, metadata) -> Path:
        return self.node.directory / f"var/log/pods/default_{metadata['name']}_{metadata['uid']}/main/0.log"

    def _first_output(self, metadata) -> tuple[float, str]:
        """Wait for a container's first line, and return it with the Unix time that the runtime has recorded."""
        log = self._find_log(metadata)
        line = wait_until(lambda: log.exists() and log.read_text(), f"the output of {metadata['name']}", **_OFTEN)
        return datetime.fromisoformat(line.split()[0]).timestamp(), line

    def _count_tasks(self) -> int:
        directory = self._root / "run/containerd/io.containerd.runtime.v2.task/k8s.io"
        return len(os.listdir(directory)) if directory.exists() else 0  # noqa: PTH208

    def _read_cpu_seconds(self) -> float:
        return int((self._root / "sys/fs/cgroup/cpuacct/cpuacct.usage").read_text()) / 1e9

    def wait_until_quiet(self) -> None:
        """Wait until this worker has finished the work that earlier pods have caused."""

        def is_quiet():
            before = self._read_cpu_seconds()
            time.sleep(_QUIET_SECONDS)
            return self._read_cpu_seconds() - before < _QUIET_SECONDS * _QUIET_CPUS

        wait_until(is_quiet, f"the end of {self.node.name}'s work", **_OFTEN)

    @contextmanager
    def _running_alone(self) -> Iterator[None]:
        """Freeze the other workers.

        A kubelet does seconds of work long after a pod has left: it updates the shared pool and collects garbage.
        """
        states = [each._root / "sys/fs/cgroup/freezer/freezer.state" for each in self._neighbors]
        try:
            for state in states:
                state.write_text("FROZEN")
            yield
        finally:
            for state in states:
                state.write_text("THAWED")

    def move_daemons_to_root_cgroup(self) -> None:
        """Give each thread of the kubelet and the runtime the CPU weight of all pods together, as without an init system."""
        cgroups = self._root / "sys/fs/cgroup/cpu"
        for pid in (cgroups / "system.slice/cgroup.procs").read_text().split():
            with suppress(ProcessLookupError):
                (cgroups / "cgroup.procs").write_text(pid)

    def time_start(self, shared_pods: int = 0) -> float:
        """Create a pinned pod and this many others at once; time until the last has printed a line. Then remove them."""
        with self._running_alone():
            tasks, began = self._count_tasks(), time.time()
            pods = [self._create(ONE_CPU), *(self._create(_SHARED) for _ in range(shared_pods))]
            outputs = [self._first_output(each) for each in pods]
        if self.role == PINFOLD:  # the kubelet's managers pin a container before it starts, too
            assert_pinned(allowed_cpus(outputs[0][1]))
        for each in pods:
            self._api.request("DELETE", f"{PODS}/{each['name']}?gracePeriodSeconds=0")
        wait_for_value(self._count_tasks, tasks, **_OFTEN)
        time.sleep(0.15)
        return 1000 * (max(at for at, _ in outputs) - began)

    def time_start_with_claim(self) -> float:
        """Create a pinned pod that claims a device, and time until it has printed a line. The scheduler binds it."""
        name = f"pod-{next(_numbers)}"
        self._api.request("POST", claims.CLAIMS, claims.claim(name, 1))
        manifest = pod(name, ONE_CPU, nodeSelector={"kubernetes.io/hostname": self.node.name})
        with self._running_alone():
            tasks, began = self._count_tasks(), time.time()
            created = self._api.request("POST", PODS, claims.with_claim(manifest, resourceClaimName=name))
            at, line = self._first_output(created["metadata"])
        assert_pinned(allowed_cpus(line))
        if self.role == PINFOLD:
            entries = ControlClient(self._root / "run/pinfold/control.sock", any_version=True).call("status", {})[
                "pods"
            ]
            (entry,) = (entry for entry in entries if entry["name"] == name)
            assert (len(entry["claimedDevices"]), entry["misaligned"]) == (1, ""), entry
        self._api.request("DELETE", f"{PODS}/{name}?gracePeriodSeconds=0")
        self._api.request("DELETE", f"{claims.CLAIMS}/{name}")
        wait_for_value(self._count_tasks, tasks, **_OFTEN)
        claims.wait_for_claims(self._api, 0)
        self.wait_until_quiet()
        return 1000 * (at - began)

    def time_successions(self, count: int) -> list[float]:
        """Time the starts of pinned pods, each a second after the forced deletion of the last, which may still be running."""
        tasks, took = self._count_tasks(), []
        for _ in range(count):
            began, created = time.time(), self._create(ONE_CPU)
            at, line = self._first_output(created)
            assert_pinned(allowed_cpus(line))
            took.append(1000 * (at - began))
            self._api.request("DELETE", f"{PODS}/{created['name']}?gracePeriodSeconds=0")
            time.sleep(1)
        wait_for_value(self._count_tasks, tasks, **_OFTEN)
        return took

    def agent_cpu_ms(self) -> float:
        """Return the CPU time of the agent's pod so far."""
        (log,) = self.node.directory.glob("var/log/pods/kube-system_pinfold-*")
        uid = log.name.rpartition("_")[2]
        (usage,) = self._root.glob(f"sys/fs/cgroup/cpuacct/kubepods/burstable/pod{uid}/cpuacct.usage")
        return int(usage.read_text()) / 1e6

    @contextmanager
    def running_program(self, threads: int) -> Iterator[dict]:
        """Run a Guaranteed pod of 500m with this many threads, each of which has requested the CPUs that it found."""
        with self._temporary_pod(None, containers=[program(_WITH_STACKS, str(threads - 1))]) as created:
            log = self._find_log(created)
            wait_until(lambda: log.exists() and "ready" in log.read_text(), "the program's threads", **_OFTEN)
            yield created

    @contextmanager
    def _temporary_pod(self, resources, **spec) -> Iterator[dict]:
        """Create a pod, and remove it at the end of the block."""
        tasks, created = self._count_tasks(), self._create(resources, **spec)
        yield created
        self._api.request("DELETE", f"{PODS}/{created['name']}?gracePeriodSeconds=0")
        wait_for_value(self._count_tasks, tasks, **_OFTEN)

    def _find_cgroup(self, metadata, controller: str) -> Path:
        """Return the cgroup of a started pod's container."""
        (log,) = self.node.directory.glob(f"var/log/containers/{metadata['name']}_default_main-*.log")
        name = f"pod{metadata['uid']}/{log.stem.rpartition('-')[2]}"
        kubepods = self._root / "sys/fs/cgroup" / controller / "kubepods"
        return next(path for qos in ("", "burstable") if (path := kubepods / qos / name).exists())

    def _list_neighbors_cpusets(self) -> list[Path]:
        return [self._find_cgroup(each, "cpuset") / "cpuset.effective_cpus" for each in self._resident]

    def wait_for_whole_pool(self) -> None:
        """Wait until the resident pods have all CPUs again. Under the static kubelet, that is the start of a period."""
        cpusets, cpus = self._list_neighbors_cpusets(), CPUSet.of(os.sched_getaffinity(0))
        wait_until(lambda: all(_read_cpus(each) == cpus for each in cpusets), "the return of a CPU", **_OFTEN)

    def time_growth(self, age_seconds: float, threads: int = 0) -> Growth:
        """Resize a Guaranteed pod from 500m to one CPU, this long after its container has started.

        threads: see `running_program`. Without them, the container runs a shell.
        """
        neighbors = self._list_neighbors_cpusets()
        running = self.running_program(threads) if threads else self._temporary_pod(_HALF_A_CPU)
        with self._running_alone(), running as created:
            started, _ = self._first_output(created)
            time.sleep(max(0.0, started + age_seconds - time.time()))
            shares = self._find_cgroup(created, "cpu") / "cpu.shares"
            own = self._find_cgroup(created, "cpuset") / "cpuset.effective_cpus"
            began = time.time()
            self._request_one_cpu(created)
            updated, pinned, vacated = _time_conditions(
                lambda: int(shares.read_text()) == _SHARES_OF_ONE_CPU,
                lambda: len(_read_cpus(own)) == 1,
                lambda: len(cpus := _read_cpus(own)) == 1 and _have_left(neighbors, cpus),
            )
            assert_pinned(_read_cpus(own))  # the cgroup of a restarted container would be gone
        return Growth(1000 * (pinned - began), 1000 * (vacated - began), 1000 * (updated - began))

    def time_replacement(self) -> Growth:
        """Create the pod with one CPU that replaces a smaller one. The end of that one is not counted."""
        neighbors, began = self._list_neighbors_cpusets(), time.time()
        with self._running_alone(), self._temporary_pod(ONE_CPU) as created:
            started, line = self._first_output(created)
            cpus = assert_pinned(allowed_cpus(line))
            (vacated,) = _time_conditions(lambda: _have_left(neighbors, cpus))
        return Growth(1000 * (started - began), 1000 * (vacated - began))

    def is_growth_infeasible(self) -> bool:
        """Return whether the kubelet rejects the resize of `time_growth`."""
        with self._temporary_pod(_HALF_A_CPU) as created:
            self._first_output(created)
            self._request_one_cpu(created)

            def read_reasons():
                status = self._api.request("GET", f"{PODS}/{created['name']}")["status"]
                conditions = status.get("conditions", ())  # a container can print before the kubelet's first status
                return [each.get("reason") for each in conditions if each["type"] == "PodResizePending"]

            reasons = wait_until(read_reasons, "the kubelet's rejection of a resize", **_OFTEN)
        return reasons == ["Infeasible"]

    def _request_one_cpu(self, metadata) -> None:
        resources = {"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}
        patch = {"spec": {"containers": [{"name": "main", "resources": resources}]}}
        self._api.request("PATCH", f"{PODS}/{metadata['name']}/resize", patch)

    def fill(self, total: int, *, run: bool) -> None:
        """Add shared pods until PodResources lists `total`. Unless they `run`, a missing volume keeps them from starting."""
        missing = {"volumes": [{"name": "missing", "hostPath": {"path": "/missing", "type": "Directory"}}]}
        for _ in range(total - self._count_listed()):
            manifest = pod(f"pod-{next(_numbers)}", _SHARED, nodeName=self.node.name, **({} if run else missing))
            manifest["spec"]["containers"][0]["volumeMounts"] = (
                [] if run else [{"name": "missing", "mountPath": "/missing"}]
            )
            self._resident.append(self._api.request("POST", PODS, manifest)["metadata"])
        wait_for_value(self._count_listed, total, **POLLING)
        for each in self._resident if run else ():
            self._first_output(each)

    def _count_listed(self) -> int:
        with grpc.insecure_channel(f"unix:{self.socket}", (("grpc.use_local_subchannel_pool", 1),)) as channel:
            return len(PodResourcesListerStub(channel).List(v1.ListPodResourcesRequest(), timeout=30).pod_resources)


@contextmanager
def cluster_with_chart() -> Iterator[Cluster]:
    """Start a cluster with the shipped chart, and no agent on the control plane's node."""
    with memory_directory() as directory, (cluster := Cluster(directory)).supervised():
        cluster.node("up")
        guide = Guide(cluster)
        for heading in INSTALLATION:
            guide.follow(heading)
        cluster.kubectl("label", "node", NODE, "pinfold/enabled-")
        yield cluster


@contextmanager
def timed_nodes(
    cluster: Cluster, roles, *, with_claims: bool = False, kubelet_settings: str = _SETTINGS
) -> Iterator[list[TimedNode]]:
    """Temporarily add one worker for each role, in this order.

    with_claims: add a DRA driver. The agent reads claims only on several NUMA nodes, so it is shown one for each of two CPUs.
    """
    with ExitStack() as stack:
        api, nodes = API(cluster), []
        if with_claims:
            cluster.upgrade({"config": {"node": {"root": _SHOWN_MACHINE}}})
            stack.callback(cluster.upgrade, {})
        for number, role in enumerate(roles, 2):
            node = stack.enter_context(
                cluster.worker(f"node{number}", kubelet_settings + ("" if role == PINFOLD else _STATIC))
            )
            if with_claims:
                machine = write_tree(node.directory / "machine", regular(packages=2, cores=1))
                node.run("sh", "-c", f"mkdir -p /run/pinfold && cp -r {machine} {_SHOWN_MACHINE}")
                claims.start_driver(cluster, node, (0, 1))
            if role == PINFOLD:
                cluster.kubectl("label", "node", node.name, "pinfold/enabled=true")
                node.wait_until_pinning()
            nodes.append(TimedNode(api, node, role))
        for each in nodes:
            each._neighbors = [other for other in nodes if other is not each]
        try:
            yield nodes
        finally:
            api.request("DELETE", f"{PODS}?gracePeriodSeconds=0")
